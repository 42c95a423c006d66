"""`GradientEntries`, which cuts gradients into the entries of their groups.

Gradients are new tensors in each step, but their sizes, dtypes and devices repeat. So an entry's format is derived
once, and a step only checks those properties and makes the views, both in bulk.
"""

from __future__ import annotations

import dataclasses
import operator
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor

from keepstep.worker.mirror.layout import ElementRange, MirrorLayout
from keepstep.worker.mirror.shard.shard import flat
from keepstep.worker.mirror.transport.entries import EntryFormat, EntryTensors, TensorPart

_DTYPE = operator.attrgetter("dtype")


def _properties(gradients: Iterable[Tensor]) -> list[Any]:
    """Return all that the format of an entry depends on."""
    tensors = list(gradients)
    return [*map(Tensor.numel, tensors), *map(_DTYPE, tensors), *map(Tensor.get_device, tensors)]


class GroupPlan:
    """How some of a group's gradients make up its entry. It keeps none of them alive."""

    def __init__(self, pieces: list[ElementRange], gradients: Mapping[str, Tensor]) -> None:
        self.names = [piece.name for piece in pieces]
        self.properties = _properties(map(gradients.__getitem__, self.names))
        # Only the first and the last tensor can reach into other groups.
        self._cuts = [
            (position, slice(piece.start, piece.stop))
            for position, piece in enumerate(pieces)
            if piece.stop - piece.start != gradients[piece.name].numel()
        ]
        self.format = EntryFormat.of(
            [
                TensorPart((piece.name, "", ""), piece.start, _stand_in(gradients[piece.name], piece))
                for piece in pieces
            ]
        )

    def entry(self, gradients: Mapping[str, Tensor]) -> EntryTensors:
        """Return the group's share of gradients that have the planned properties."""
        tensors = list(map(gradients.__getitem__, self.names))
        if not all(map(Tensor.is_contiguous, tensors)):
            values = list(map(flat, tensors))
            # A copy is on the host if the GPU has no room for it.
            if _properties(values) != self.properties:
                return self._moved_entry(self._cut(values))
            return EntryTensors(self.format, self._cut(values))
        return EntryTensors(self.format, self._cut(list(map(Tensor.flatten, tensors))))

    def _cut(self, values: list[Tensor]) -> list[Tensor]:
        for position, elements in self._cuts:
            values[position] = values[position][elements]
        return values

    def _moved_entry(self, values: list[Tensor]) -> EntryTensors:
        devices = {tensor.device for tensor in values}
        device = devices.pop() if len(devices) == 1 else None
        return EntryTensors(dataclasses.replace(self.format, device=device), values)


def _stand_in(gradient: Tensor, piece: ElementRange) -> Tensor:
    """Return a flat view with the properties of a piece. Unlike `flat`, it never copies."""
    return gradient.as_strided((len(range(gradient.numel())[piece.start : piece.stop]),), (0,))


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
            pieces = [piece for piece in self._layout.groups[group] if piece.name in gradients]
            plan = self._plans[group] = GroupPlan(pieces, gradients)
        return plan

    def plans(self, gradients: Mapping[str, Tensor]) -> Mapping[int, GroupPlan]:
        """Return the plan of each group that has any of the gradients."""
        if (inputs := (list(gradients), _properties(gradients.values()))) != self._latest_inputs:
            groups = sorted(self._layout.groups_of(gradients))
            self._latest_plans = {group: self.plan(group, gradients) for group in groups}
            self._latest_inputs = inputs
        return self._latest_plans
