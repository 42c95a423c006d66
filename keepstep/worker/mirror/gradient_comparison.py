"""Compare the gradients that were sent during backward with the final ones, bit for bit.

What was sent is first multiplied by the factor that clipping or unscaling appears to have applied.

On a GPU, the final gradients of several groups are packed as their entries were, so that one kernel compares a whole
group. No temporary is larger than the budget's `piece_bytes`, and the host waits once for the factor and once for
the result. It waits again only if some group differs.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from keepstep.worker.mirror.scaling import find_factor, scaled
from keepstep.worker.mirror.transport.entries import EntryTensors
from keepstep.worker.tensors.checksums import zero_padding
from keepstep.worker.tensors.device_budget import budget_of

_memcmp = ctypes.PYFUNCTYPE(ctypes.c_int, *[ctypes.c_size_t] * 3)(("memcmp", ctypes.pythonapi))

_BATCH_BYTES = 256 << 20  # a GPU works on this for longer than the host needs to launch the next batch
_SAMPLED_GROUPS = 6
_WORD_BYTES = 8


class SentGroup(NamedTuple):
    """The two sides of a group's comparison. They have the same format and device.

    Attributes:
        payload: The bytes that were sent, with zeros between the parts. Further bytes may follow.
    """

    payload: Tensor
    final: EntryTensors

    @property
    def largest_part(self) -> int:
        sizes = self.final.format.sizes
        return sizes.index(max(sizes))

    def pair(self, position: int) -> tuple[Tensor, Tensor]:
        """Return a part as it was sent, and as it is now."""
        values = self.final.values[position]
        offset = self.final.format.offsets[position]
        return self.payload[offset : offset + values.nbytes].view(values.dtype), values


def verified_factors(groups: Mapping[int, SentGroup]) -> dict[int, float]:
    """Return the factor of each group whose sent gradients, multiplied by it, equal the final ones.

    It returns only after the GPUs have read the payloads, so these may belong to another stream.
    """
    filled = {number: group for number, group in groups.items() if group.final.format.payload_bytes}
    if all(group.payload.is_cpu and _is_equal_on_host(group, 1.0) for group in filled.values()):
        return dict.fromkeys(groups, 1.0)
    few = list(filled.values())[:: -(-len(filled) // _SAMPLED_GROUPS)]
    likely = _likely_factor([group.pair(group.largest_part) for group in few])
    factor = 1.0 if likely is None else likely
    different = _different(filled, factor)
    factors = dict.fromkeys(groups.keys() - different.keys(), factor)
    if likely is None and different:  # the samples were zeros, as most rows of an embedding's gradient are
        pairs = [group.pair(at) for group in different.values() for at in range(len(group.final.values))]
        if (likely := _likely_factor(pairs)) is not None:
            factors |= dict.fromkeys(different.keys() - _different(different, likely).keys(), likely)
    return factors


def _likely_factor(pairs: list[tuple[Tensor, Tensor]]) -> float | None:
    largest = max((sent for sent, _ in pairs), key=Tensor.numel)
    kind = largest.dtype, largest.device
    return find_factor([(sent, final) for sent, final in pairs if (sent.dtype, sent.device) == kind])


def _different(groups: Mapping[int, SentGroup], factor: float) -> dict[int, SentGroup]:
    by_device: dict[torch.device, dict[int, SentGroup]] = {}
    for number, group in groups.items():
        by_device.setdefault(group.payload.device, {})[number] = group
    numbers = []
    for device, found in by_device.items():
        if device.type == "cpu":
            numbers += [number for number, group in found.items() if not _is_equal_on_host(group, factor)]
            continue
        limit_bytes = min(_BATCH_BYTES, budget_of(device).piece_bytes)
        suspects = _different_batches(_batches(_spans(found, factor, limit_bytes), limit_bytes), factor)
        alone = ([span] for span in chain.from_iterable(suspects))
        numbers += [span.group for [span] in _different_batches(alone, factor)]
    return {number: groups[number] for number in numbers}


def _is_equal_on_host(group: SentGroup, factor: float) -> bool:
    final = group.final
    entry_format = final.format
    if not final.has_plain_bytes:
        return False
    if entry_format.dtype is not None:
        expected = [scaled(group.payload[: entry_format.payload_bytes].view(entry_format.dtype), factor)]
        addresses = map(expected[0].data_ptr().__add__, entry_format.offsets)
    else:
        expected = [scaled(sent, factor) for sent in final.placed(group.payload)]
        addresses = map(Tensor.data_ptr, expected)
    return not any(map(_memcmp, addresses, map(Tensor.data_ptr, final.values), entry_format.sizes))


class _Span(NamedTuple):
    """Elements of one dtype that fill whole words of a group's payload, and the final tensors that must equal them."""

    group: int
    sent: Tensor
    final: list[Tensor]


def _spans(groups: Mapping[int, SentGroup], factor: float, limit_bytes: int) -> Iterator[_Span]:
    """Yield a span for each group, or several if it is larger than the limit or has several dtypes."""

    def padding(like: Tensor, size_bytes: int) -> Tensor:
        zeros = zero_padding(like, size_bytes)
        return scaled(zeros, factor) if factor < 0 else zeros  # as those that were sent become -0.0

    for number, (payload, final) in groups.items():
        entry_format = final.format
        if entry_format.dtype is not None and entry_format.payload_bytes <= limit_bytes:
            sent = payload.as_strided((entry_format.payload_bytes,), (1,)).view(entry_format.dtype)
            yield _Span(number, sent, entry_format.padded(final.values, padding))
            continue
        for offset, values in zip(entry_format.offsets, final.values, strict=True):
            elements = limit_bytes // _WORD_BYTES // values.itemsize * _WORD_BYTES
            for start in range(0, values.numel(), elements):
                chunk = values[start : start + elements]
                gap_bytes = -chunk.nbytes % _WORD_BYTES
                sent = payload[offset + start * values.itemsize :][: chunk.nbytes + gap_bytes]
                pieces = [chunk, padding(chunk, gap_bytes)] if gap_bytes else [chunk]
                yield _Span(number, sent.view(values.dtype), pieces)


def _batches(spans: Iterable[_Span], limit_bytes: int) -> Iterator[list[_Span]]:
    """Join consecutive spans of one dtype, up to the limit."""
    batch: list[_Span] = []
    size_bytes = 0
    for span in spans:
        if batch and (size_bytes + span.sent.nbytes > limit_bytes or span.sent.dtype != batch[0].sent.dtype):
            yield batch
            batch = []
            size_bytes = 0
        batch.append(span)
        size_bytes += span.sent.nbytes
    if batch:
        yield batch


def _different_batches(batches: Iterable[list[_Span]], factor: float) -> list[list[_Span]]:
    """Launch the comparison of each batch as soon as it is complete, and then wait for all."""
    launched = [(batch, _any_difference(batch, factor)) for batch in batches]
    if not launched:
        return []
    results = torch.stack([result for _, result in launched]).tolist()
    return [batch for (batch, _), is_different in zip(launched, results, strict=True) if is_different]


def _any_difference(batch: Sequence[_Span], factor: float) -> Tensor:
    # Words are compared, because floating-point numbers would not tell 0.0 from -0.0.
    final = torch.cat(list(chain.from_iterable(span.final for span in batch))).view(torch.int64)
    is_different = torch.empty(final.shape, dtype=torch.bool, device=final.device)
    counts = [span.sent.nbytes // _WORD_BYTES for span in batch]
    for span, words, result in zip(
        batch, final.split_with_sizes(counts), is_different.split_with_sizes(counts), strict=True
    ):
        torch.ne(scaled(span.sent, factor).view(torch.int64), words, out=result)
    return is_different.any()
