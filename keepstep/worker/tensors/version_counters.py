"""`own_versions`, which reads the version counters of many tensors at once.

A getter misses the cache three times for each tensor: for the Python object, its `TensorImpl` and the counter. The
extension follows those pointers for all tensors together. A self-test finds their offsets, and the getters are used if
it fails.
"""

from __future__ import annotations

import functools
import operator
from array import array
from typing import NamedTuple

import torch
from torch import Tensor

from keepstep.worker.process import native
from keepstep.worker.tensors.buffers import readable_bytes

NO_COUNTER = -1  # the version of an inference tensor

_MIN_NATIVE_TENSORS = 8  # a few getters cost less than the self-test is worth
_SEARCHED_BYTES = 256
_COUNTER_BYTES = 32
_PROBE_WRITES = 37  # no reference count of the probe is as large
_VERSION = operator.attrgetter("_version")


class _CounterOffsets(NamedTuple):
    impl_in_object: int
    counter_in_impl: int
    version_in_counter: int


def own_versions(tensors: list[Tensor]) -> list[int]:
    """Return the `_version` of each tensor, or NO_COUNTER. For a DTensor, that is not the version of its local tensor."""
    if native.fast_checks is not None and len(tensors) >= _MIN_NATIVE_TENSORS and (offsets := _offsets()):
        return _read_natively(tensors, offsets)
    return _ask_getters(tensors)


def _read_natively(tensors: list[Tensor], offsets: _CounterOffsets) -> list[int]:
    found: list[int] = native.fast_checks.read_versions(tensors, Tensor, *offsets)
    return found


def _ask_getters(tensors: list[Tensor]) -> list[int]:
    with torch._C.DisableTorchFunction():
        try:
            return list(map(_VERSION, tensors))
        except RuntimeError:
            return list(map(_version_or_none, tensors))


def _version_or_none(tensor: Tensor) -> int:
    try:
        return tensor._version
    except RuntimeError:
        return NO_COUNTER


@functools.cache
def _offsets() -> _CounterOffsets | None:
    """Run the self-test. Returns None if this PyTorch keeps its counters in another way."""
    try:
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch(), torch.inference_mode(False):
            offsets = _find_offsets()
            return offsets if _agrees_with_getters(offsets) else None
    except (AttributeError, OSError, RuntimeError, TypeError, ValueError):
        return None


def _written(count: int) -> Tensor:
    probe = torch.empty(2, device="cpu")
    for _ in range(count):
        probe.zero_()
    return probe


def _find_offsets() -> _CounterOffsets:
    """Search for the one pointer that a view shares with its base, and that leads to their version.

    Raises:
        ValueError: There is no such pointer, or more than one.
    """
    probe = _written(_PROBE_WRITES)
    view = probe[1:]
    impl_index = array("Q", readable_bytes(id(probe), _SEARCHED_BYTES)).index(probe._cdata)
    fields, of_view = (array("Q", readable_bytes(tensor._cdata, _SEARCHED_BYTES)) for tensor in (probe, view))
    shared = {
        index: word for index, (word, other) in enumerate(zip(fields, of_view, strict=False)) if word == other
    }
    before = {index: array("I", readable_bytes(word, _COUNTER_BYTES)) for index, word in shared.items()}
    probe.zero_()
    [(counter_index, version_index)] = [
        (index, position)
        for index, word in shared.items()
        for position, values in enumerate(
            zip(before[index], array("I", readable_bytes(word, _COUNTER_BYTES)), strict=False)
        )
        if values == (_PROBE_WRITES, _PROBE_WRITES + 1)
    ]
    return _CounterOffsets(
        impl_in_object=impl_index * fields.itemsize,
        counter_in_impl=counter_index * fields.itemsize,
        version_in_counter=version_index * before[counter_index].itemsize,
    )


def _agrees_with_getters(offsets: _CounterOffsets) -> bool:
    base = _written(3)
    with torch.inference_mode():
        without_counter = _written(1)
    probes = [_written(0), base, base[1:], base.data, torch.nn.Parameter(_written(5)), without_counter]
    return _read_natively(probes, offsets) == _ask_getters(probes)
