"""`GradientEntries`, which cuts gradients into the entries of their groups.

Gradients are new tensors in each step, but their sizes, dtypes and devices repeat. So an entry's format is derived
once, and a step only checks those properties and makes the views, both in bulk.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from keepstep.worker.mirror.layout import ElementRange, MirrorLayout
from keepstep.worker.mirror.shard.shard import flat
from keepstep.worker.mirror.transport.entries import EntryFormat, EntryTensors, TensorPart

_DTYPE = operator.attrgetter("dtype")


def _properties(gradients: Iterable[Tensor]) -> list[Any]:
    """Return all that the format of an entry depends on."""
    tensors = list(gradients)
    return [*map(Tensor.numel, tensors), *map(_DTYPE, tensors), *map(Tensor.get_device, tensors)]


class _Cut(NamedTuple):
    """The piece of a gradient that reaches into another group. Only a group's first and last one can."""

    position: int
    start: int
    elements: int


class GroupPlan:
    """How some of a group's gradients make up its entry. It keeps none of them alive."""

    def __init__(self, pieces: list[ElementRange], gradients: Mapping[str, Tensor]) -> None:
        self.names = [piece.name for piece in pieces]
        self.properties = _properties(map(gradients.__getitem__, self.names))
        self._cuts: list[_Cut] = []
        parts = []
        for position, piece in enumerate(pieces):
            gradient = gradients[piece.name]
            elements = piece.stop - piece.start
            if elements != gradient.numel():
                self._cuts.append(_Cut(position, piece.start, elements))
            # The format needs no elements, and flattening could copy them.
            parts.append(
                TensorPart((piece.name, "", ""), piece.start, gradient.as_strided((elements,), (0,)))
            )
        self.format = EntryFormat.of(parts)

    def entry(self, gradients: Mapping[str, Tensor]) -> EntryTensors:
        """Return the group's share of gradients that have the planned properties."""
        values = list(map(gradients.__getitem__, self.names))
        entry_format = self.format
        if not all(map(Tensor.is_contiguous, values)):
            values = list(map(flat, values))
            devices = {tensor.device for tensor in values}  # a copy is on the host if the GPU has no room
            entry_format = replace(entry_format, device=devices.pop() if len(devices) == 1 else None)
        for position, start, elements in self._cuts:
            whole = values[position]  # slicing it would take three times as long
            values[position] = whole.as_strided((elements,), (1,), whole.storage_offset() + start)
        return EntryTensors(entry_format, list(map(Tensor.flatten, values)))


class GradientEntries:
    """The plans for the groups of one layout. Each is made again when its gradients have other properties."""

    def __init__(self, layout: MirrorLayout) -> None:
        self._layout = layout
        self._names = [[piece.name for piece in pieces] for pieces in layout.groups]
        self._plans: dict[int, GroupPlan] = {}
        self._latest_inputs: tuple[list[str], list[Any]] | None = None
        self._latest_plans: dict[int, GroupPlan] = {}

    def plan(self, group: int, gradients: Mapping[str, Tensor]) -> GroupPlan:
        """Return the plan for those of a group's gradients that are present."""
        names = list(filter(gradients.__contains__, self._names[group]))
        plan = self._plans.get(group)
        if plan is None or (plan.names, plan.properties) != (
            names,
            _properties(map(gradients.__getitem__, names)),
        ):
            pieces = [
                self._layout.scaled(piece, gradients[piece.name].numel())
                for piece in self._layout.groups[group]
                if piece.name in gradients
            ]
            plan = self._plans[group] = GroupPlan(pieces, gradients)
        return plan

    def plans(self, gradients: Mapping[str, Tensor]) -> Mapping[int, GroupPlan]:
        """Return the plan of each group that has any of the gradients."""
        if (inputs := (list(gradients), _properties(gradients.values()))) != self._latest_inputs:
            groups = sorted(self._layout.groups_of(gradients))
            self._latest_plans = {group: self.plan(group, gradients) for group in groups}
            self._latest_inputs = inputs
        return self._latest_plans
