"""The GPUs that a job's script uses. The rules are in `keepstep.core.job.scheduling.gpus`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.devices import GpuReference, gpus_in_order
from keepstep.core.events import GpuChosen


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuLayout:
    """The GPU of each slot, in a job whose slot n does not simply use the n-th one.

    Attributes:
        device_indexes: By rank, the index of the device that its script selects.
        by_node: The GPUs of the nodes on which the ranks started, by slot. Later slots have none.
        elsewhere: Those of any other node, or None if its slots use its GPUs in order.
    """

    device_indexes: tuple[int, ...]
    by_node: Mapping[str, tuple[GpuReference, ...]]
    elsewhere: tuple[GpuReference, ...] | None

    @classmethod
    def from_body(cls, body: Mapping[str, Any]) -> GpuLayout:
        """Read a ledger note."""
        return cls(
            device_indexes=tuple(body["device_indexes"]),
            by_node={node: tuple(gpus) for node, gpus in body["by_node"].items()},
            elsewhere=None if body["elsewhere"] is None else tuple(body["elsewhere"]),
        )


@dataclass(slots=True, kw_only=True)
class GpuUse:
    """What the controller knows about the ranks' GPUs.

    Attributes:
        layout: None while every rank has used the GPU of its slot's number.
        offered_slots: By node, its agent's slots, with or without a GPU.
        started_workers: The workers with which all ranks last started, by rank.
        choices: By rank, what those workers have reported.
        is_outdated: Whether one of `choices` contradicts `layout`.
        is_partial: Whether `layout` was derived before all of them had arrived.
        has_unused_slots: Whether a node has offered slots for which no GPU is left.
    """

    layout: GpuLayout | None = None
    offered_slots: dict[str, int] = field(default_factory=dict)
    started_workers: tuple[int, ...] = ()
    choices: dict[int, GpuChosen] = field(default_factory=dict)
    is_outdated: bool = False
    is_partial: bool = False
    has_unused_slots: bool = False

    def ranks_started(self, workers: tuple[int, ...]) -> None:
        self.started_workers = workers
        self.choices = {}
        self.is_outdated = False
        self.is_partial = False

    def of_node(self, node: str) -> tuple[GpuReference, ...]:
        """Return the GPUs of a node's usable slots."""
        slots = self.offered_slots.get(node, 0)
        gpus = None if self.layout is None else self.layout.by_node.get(node, self.layout.elsewhere)
        return gpus_in_order(slots) if gpus is None else gpus[:slots]
