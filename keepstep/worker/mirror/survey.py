"""`ShardSurvey`, all that a mirror derives from a shard's structure, and `ShardSurveyor`, which reuses it.

A survey holds no elements and no checksums: those are read again whenever they are needed. It does not refer to an
optimizer either, which would then never be discarded.
"""

from __future__ import annotations

from itertools import chain, compress
from typing import Any, NamedTuple

from torch import Tensor

from keepstep.worker.mirror.fingerprints import Fingerprinter
from keepstep.worker.mirror.layout import MirrorLayout, signature_of
from keepstep.worker.mirror.shard.shard import Codec, Shard, are_simple, simple_attributes
from keepstep.worker.mirror.shard.structure import Describer, PendingDescription
from keepstep.worker.mirror.transport.entries import EntryTensors
from keepstep.worker.process.columns import unless
from keepstep.worker.tensors.guard import TensorGuard


class ShardSurvey:
    """A shard's contents and what follows from them. It is valid while only elements of tensors change.

    Attributes:
        signature: That of a layout that fits the shard.
        sizes: The bytes of each tensor with its optimizer state.
    """

    def __init__(self, shard: Shard, codec: Codec) -> None:
        self.contents = contents = shard.contents()
        self.fingerprinter = Fingerprinter(contents, codec)
        self.signature = signature_of(shard, contents)
        self.sizes = {name: contents.nbytes(name) for name in contents.tensors}
        self.is_on_host = all(tensor.is_cpu for tensor in contents.tensors.values())
        self._describer: Describer | None = None
        self._bases: dict[tuple[str, int], EntryTensors] = {}  # by the layout's digest and the group

    @property
    def was_described(self) -> bool:
        return self._describer is not None

    def describe(self, shard: Shard) -> PendingDescription:
        """Describe the shard, with its scalars as of now."""
        if self._describer is None:
            self._describer = Describer(shard, self.contents)
        return self._describer.take()

    def base(self, layout: MirrorLayout, group: int) -> EntryTensors:
        """Return a group's share of parameters and optimizer state."""
        if (entry := self._bases.get((layout.digest, group))) is None:
            parts = list(layout.base_parts(group, self.contents))
            entry = EntryTensors.of(parts)
            # The part of a tensor that is not contiguous is a copy, and would not follow its updates.
            if all(self.contents.at(part.address).is_contiguous() for part in parts):
                self._bases[layout.digest, group] = entry
        return entry


class _Inputs(NamedTuple):
    """All that a survey depends on."""

    tensors: list[Tensor]
    others: list[Any] | None  # None if some could change without comparing unequal


class ShardSurveyor:
    """Returns the previous survey of a shard for as long as it is valid.

    Args:
        reuses: Whether it may do so. A survey keeps the tensors' memory alive, even if the script offloads them.
    """

    def __init__(self, codec: Codec, *, reuses: bool) -> None:
        self._codec = codec
        self._reuses = reuses
        self._survey: ShardSurvey | None = None
        self._guard: TensorGuard | None = None
        self._others: list[Any] | None = None
        self._is_updating = False
        self._updates_in_place = False

    def survey(self, shard: Shard) -> ShardSurvey:
        """Return a valid survey. Raises UnsupportedStateError."""
        if not self._reuses:
            return ShardSurvey(shard, self._codec)
        inputs = _inputs_of(shard)
        has_same_tensors = self._guard is not None and self._guard.holds(inputs.tensors)
        if self._is_updating:
            self._is_updating = False
            self._updates_in_place = has_same_tensors
        if self._survey is not None and has_same_tensors and inputs.others == self._others:
            return self._survey
        self.release()
        survey = ShardSurvey(shard, self._codec)
        if inputs.others is not None and not shard.flattened:
            if not has_same_tensors:
                self._guard = TensorGuard(inputs.tensors)
            self._survey = survey
            self._others = inputs.others
        return survey

    def before_update(self) -> None:
        """Drop the survey if updates replace their tensors. It would keep the old ones alive next to the new."""
        self._is_updating = True
        if not self._updates_in_place:
            self.release()

    def release(self) -> None:
        """Stop keeping any tensor alive."""
        self._survey = None


def _inputs_of(shard: Shard) -> _Inputs:
    tensors = list(shard.tensors.values())
    others: list[Any] = [list(shard.tensors), shard.parameters, list(shard.owned)]
    for owner, optimizer in shard.optimizers.items():
        names = list(map(shard.names.get, map(id, optimizer.state)))
        states = list(optimizer.state.values())
        if None in names or not set(map(type, states)) <= {dict}:
            return _Inputs(tensors, None)
        values = list(chain.from_iterable(map(dict.values, states)))
        classes = list(map(type, values))
        tensor_classes = {cls for cls in set(classes) if issubclass(cls, Tensor)}
        is_tensor = list(map(tensor_classes.__contains__, classes))
        tensors += compress(values, is_tensor)
        plain_values = unless(values, is_tensor)
        if not are_simple(plain_values):
            return _Inputs(tensors, None)
        keys = list(chain.from_iterable(states))
        others += [type(optimizer), names, list(map(len, states)), keys, classes]
        # Unlike equality, `repr` tells 0 from 0.0 and -0.0.
        others.append(repr((plain_values, simple_attributes(optimizer))))
        if owner not in shard.owned:
            others.append([len(group["params"]) for group in optimizer.param_groups])
    return _Inputs(tensors, others)
