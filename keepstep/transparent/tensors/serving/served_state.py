"""Everything that a worker can give to a replacement between two updates."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from keepstep import gpu_waits
from keepstep.transparent.snapshot.storages import OptimizerIds
from keepstep.transparent.tensors.serving import interception
from keepstep.transparent.tensors.serving.gradients import Gradients
from keepstep.transparent.tensors.serving.retention import Retention
from keepstep.transparent.tensors.storages.layout import OptimizerValues, StorageLayout
from keepstep.transparent.tensors.storages.memory import DeviceOrder
from keepstep.transparent.tensors.storages.slots import Slots
from keepstep.transparent.tensors.storages.trees import Encoder, UnsupportedValueError

# Prefixes of the names of pieces that are not regions as the update left them.
GRADIENT, HELD, OVERWRITTEN = "gradient:", "content:", "overwritten:"


@dataclass(slots=True)
class UpdateValues:
    """The Python side of the last update.

    Attributes:
        digests: Of the optimizers' tensors and the gradients before it, which are equal on replicas.
        generators: The state before and after it of each global random number generator that it used.
        encoded: The changes to each optimizer. Encoding waits until a replacement asks for it.
    """

    digests: dict[str, int]
    generators: dict[str, Any] = field(default_factory=dict)
    before: dict[tuple[int, int], dict[str, Any]] = field(default_factory=dict)
    after: OptimizerValues | None = None
    encoded: list[Any] | None = None

    def changes(self, layout: StorageLayout | None) -> list[Any]:
        if self.encoded is None:
            assert self.after is not None and layout is not None
            self.encoded = [
                (owner, _encode(tree, self.before.get(owner, {}), layout))
                for owner, tree in self.after.trees.items()
            ]
            self.before, self.after = {}, None
        return self.encoded


def _encode(tree: dict[str, Any], before: dict[str, Any], layout: StorageLayout) -> dict[str, Any] | str:
    """Return one optimizer's changes, or the type of a value that cannot be sent."""
    encoder = Encoder(tree["params"], layout.describe)
    try:
        return {
            "params": [layout.describe(parameter) for parameter in tree["params"]],
            "state": encoder.whole(tree["state"])[3],
            "groups": encoder.changes(tree["groups"], before.get("groups", {})),
            "attributes": encoder.changes(tree["attributes"], before.get("attributes", {})),
        }
    except UnsupportedValueError as error:
        return str(error)


@dataclass(frozen=True, slots=True)
class ServedTensors:
    """The pieces that a source serves, by name, and their description.

    `is_valid` tells whether the script has left the pieces alone since. `originals` names the held pieces that are
    copies, by the ids of the script's storages. Call `why_damaged` after reading the pieces, in case NCCL was aborted.
    """

    pieces: dict[str, Tensor]
    values: dict[str, Any]
    is_valid: Callable[[], bool]
    originals: dict[int, str]
    why_damaged: Callable[[], str | None]


class ServedState:
    """The parts of a worker's tensor state that the training thread writes and a transfer reads.

    Attributes:
        lock: Guards all parts.
        update: None during an update and before the first one.
        before_write: Called with the key of a retained region before the script first writes it.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.order = DeviceOrder()
        self.retention = Retention()
        self.gradients = Gradients(self.lock, self.order.mark)
        self.slots = Slots()
        self.update: UpdateValues | None = None
        self.before_write: Callable[[int], None] = lambda key: None
        self.why_damaged: Callable[[Mapping[str, Tensor]], str | None] = lambda pieces: None
        # The guards of the last layout, which most updates keep.
        self._guards: dict[int, Callable[[int], None]] = {}
        self._guarded_ids: OptimizerIds | None = None
        self._is_guarding = False

    def retain(
        self,
        update: UpdateValues,
        layout: StorageLayout,
        stepped: Collection[int],
        missing: Collection[str] = (),
    ) -> None:
        """Become a source for the state right after `update`."""
        self.retention.retain(layout)
        self.gradients.retain(layout.parameters, stepped, missing)
        self.order.mark()
        self.update = update
        self.unguard()
        if self._guarded_ids is not layout.ids:
            self._guarded_ids = layout.ids
            self._guards = dict.fromkeys(layout.by_key, self.before_write)
        interception.guard(self._guards)
        self._is_guarding = True

    def unguard(self) -> None:
        """Stop intercepting writes."""
        if self._is_guarding:
            interception.unguard(self._guards.keys())
        self._is_guarding = False

    def uncopied(self) -> list[str]:
        """Return the names of what a replacement could not get, because there was no memory for a copy."""
        gradients = [f"the gradient of {name}" for name in self.gradients.uncopied()]
        return [*self.retention.uncopied, *self.slots.uncopied, *gradients]

    def release(self) -> None:
        """Stop being a source, and free all copies."""
        self.unguard()
        self.gradients.release()
        self.retention, self.slots, self.update = Retention(), Slots(), None

    def spill(self) -> None:
        """Stay a source without holding on to the optimizers' memory."""
        if self.update is not None:
            self.update.changes(self.retention.layout)
            self.retention.spill()
            self.gradients.forget_parameters()

    def served_tensors(self, *, with_overwritten: bool = False) -> ServedTensors | None:
        """Return what can be served now. Hold the lock.

        Args:
            with_overwritten: Add the present bytes of regions that are lost, for an inexact recovery.
        """
        update, retention, layout = self.update, self.retention, self.retention.layout
        if update is None:
            return None
        pieces, live = retention.pieces()
        if with_overwritten:
            pieces |= {OVERWRITTEN + name: data for name, data in retention.overwritten(pieces).items()}
        dtypes, gradients, overwritten, gradients_valid = self.gradients.pieces()
        pieces |= {GRADIENT + name: data for name, data in gradients.items()}
        pieces |= {HELD + name: data for name, data in self.slots.pieces().items()}
        values = {
            "digests": update.digests,
            "generators": update.generators,
            "optimizers": update.changes(layout),
            "regions": retention.names,
            "samples": retention.expected_samples(),
            "volatile": sorted(retention.volatile),
            "gradients": dtypes,
            "overwritten": overwritten,
        }

        def is_valid() -> bool:
            with gpu_waits.watched():
                return len(retention.intact(live)) == len(live) and gradients_valid()

        return ServedTensors(
            pieces,
            values,
            is_valid,
            {key: HELD + name for key, name in self.slots.originals().items()},
            lambda: self.why_damaged(pieces),
        )
