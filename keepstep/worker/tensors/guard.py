"""`TensorGuard`, which tells in bulk whether tensors still view the same memory in the same way.

No counter shows `p.data = x`, but the tensor's C++ objects do. The getters read their fields, so equal bytes mean
equal answers. A self-test finds those fields, and the guard calls the getters if that fails.

The guard reads three objects per tensor, and none after it was freed:

1. The Python object. The caller passes it to each check, so it is alive.
2. Its `TensorImpl`, only if the Python object still points to it. That pointer changes only under the GIL.
3. Its `StorageImpl`, only if the `TensorImpl` still points to it. The guard has given it a Python object, so
   PyTorch needs the GIL to free it.

The extension, or else one expression, reads all three without releasing the GIL, so no other thread can free them
in between.
"""

from __future__ import annotations

import functools
import operator
import sys
from array import array
from collections.abc import Callable, Sequence
from itertools import chain, compress
from typing import Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage
from torch.distributed.tensor import DTensor

from keepstep.worker.process import native
from keepstep.worker.process.columns import where
from keepstep.worker.tensors.buffers import host_memory, readable_bytes

_WORD_BYTES = 8
_SEARCHED_BYTES = 256  # of each object, by the self-test
_MAX_INLINE_DIMENSIONS = 5  # a `TensorImpl` keeps more sizes and strides in a separate allocation
_REQUIRES_GRAD = operator.attrgetter("requires_grad")
_IS_LEAF = operator.attrgetter("is_leaf")
_LOCAL_TENSOR = operator.attrgetter("_local_tensor")
_SPEC = operator.attrgetter("_spec")
_SHARDING = operator.attrgetter("mesh", "placements")


def can_guard(tensor: Tensor) -> bool:
    """Return whether a tensor is a dense view of a storage, or a DTensor whose local tensor is."""
    if type(tensor) is DTensor:
        tensor = tensor._local_tensor
    with torch._C.DisableTorchFunction():
        return (
            type(tensor).__torch_dispatch__ is Tensor.__torch_dispatch__
            and tensor.layout is torch.strided
            and (tensor.is_cpu or tensor.is_cuda or tensor.is_meta)
            and not (tensor.is_quantized or tensor.is_nested or torch._is_functional_tensor(tensor))
            and torch._C._has_storage(tensor)
        )


class TensorGuard:
    """Notices any change to the metadata of some tensors. It may also report a change that has no effect.

    It covers each tensor's identity, class, dtype, device, sizes, strides, offset, conjugate and negative bits,
    `requires_grad`, `is_leaf` and the identity of its two dicts of hooks, and its storage's identity, address and
    size. For a DTensor it also covers the mesh, the placements and all that of the local tensor. It does not cover
    elements, version counters, `.grad` or attributes.

    The guard keeps no tensor or storage alive. An identity is therefore an address, which an equal successor may
    reuse unless the caller keeps the object.

    Args:
        tensors: The tensors. Unless `can_guard` accepts them all, the guard never holds.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._classes = list(map(type, tensors))
        self._is_distributed = [cls is DTensor for cls in self._classes]
        self._metadata: _MetadataGuard | None = None
        if all(map(can_guard, tensors)):
            distributed = where(tensors, self._is_distributed)
            self._sharding = _ShardingGuard(distributed) if distributed else None
            with torch._C.DisableTorchFunction():
                self._metadata = _MetadataGuard(
                    [*tensors, *map(_LOCAL_TENSOR, distributed)], _field_offsets()
                )

    def holds(self, tensors: Sequence[Any]) -> bool:
        """Return whether `tensors` are the guarded tensors, in the same order and unchanged."""
        alive = list(tensors)  # another thread may change the caller's list
        if self._metadata is None or list(map(type, alive)) != self._classes:
            return False
        if self._sharding is not None:
            distributed = where(alive, self._is_distributed)
            if not self._sharding.holds(distributed):
                return False
            alive += map(_LOCAL_TENSOR, distributed)
        with torch._C.DisableTorchFunction():
            return self._metadata.holds(alive)


class _ShardingGuard:
    """Notices a new mesh or new placements of some DTensors. Those of one shape usually share their `_spec`."""

    def __init__(self, tensors: list[Tensor]) -> None:
        self._specs = list(map(_SPEC, tensors))
        self._shardings = _shardings_of(self._specs)
        self._distinct_specs = list(dict(zip(map(id, self._specs), self._specs, strict=True)).values())
        self._distinct_shardings = _shardings_of(self._distinct_specs)

    def holds(self, tensors: list[Tensor]) -> bool:
        specs = list(map(_SPEC, tensors))
        if all(map(operator.is_, specs, self._specs)):
            return all(map(operator.is_, _shardings_of(self._distinct_specs), self._distinct_shardings))
        return all(map(operator.is_, _shardings_of(specs), self._shardings))


def _shardings_of(specs: list[Any]) -> list[Any]:
    return list(chain.from_iterable(map(_SHARDING, specs)))


class StorageGuard:
    """Notices when one of some storages moves or changes its size. Without the extension, it never holds."""

    def __init__(self, storages: Sequence[UntypedStorage]) -> None:
        self._storages = storages  # keeps the objects alive whose memory is read
        self._fields: _ExpectedMemory | None = None
        if native.fast_checks is None or (offsets := _field_offsets()) is None:
            return
        # The Python objects come first, because they point to the others.
        addresses = list(map(id, storages)), [storage._cdata for storage in storages]
        fields = range(object.__basicsize__, torch._C.StorageBase.__basicsize__), offsets.storage_impl
        contents = b"".join(chain.from_iterable(map(_views, addresses, fields)))
        self._fields = _ExpectedMemory(spans=b"".join(map(_spans, addresses, fields)), contents=contents)

    def holds(self) -> bool:
        return self._fields is not None and self._fields.holds()


class _ExpectedMemory(NamedTuple):
    """Spans of memory and their bytes, for the extension. It reads no span after the first that differs."""

    spans: bytes
    contents: bytes

    def holds(self) -> bool:
        is_same: bool = native.fast_checks.has_memory(self.spans, self.contents)
        return is_same


class _FieldOffsets(NamedTuple):
    """The bytes to compare of each object. They exclude its reference counts.

    Attributes:
        autograd_pointer: The offset in `tensor_impl` of a pointer that is null until a tensor meets autograd, if known.
    """

    python_object: range
    tensor_impl: range
    storage_impl: range
    autograd_pointer: int | None = None


class _MetadataGuard:
    """The part of a `TensorGuard` that treats all tensors alike. Use it with `__torch_function__` disabled."""

    def __init__(self, tensors: list[Tensor], offsets: _FieldOffsets | None) -> None:
        self._ids = list(map(id, tensors))
        self._needs_getters = [offsets is None or tensor.ndim > _MAX_INLINE_DIMENSIONS for tensor in tensors]
        self._answers = list(map(_ask_getters, compress(tensors, self._needs_getters)))
        self._levels: list[list[memoryview]] = []
        self._contents: list[bytes] | None = []
        self._packed_ids = array("Q", self._ids).tobytes()
        self._memory: _ExpectedMemory | None = None  # in place of `_levels`, with the extension
        # The optimizer's state is most of the tensors. It requires no gradient for as long as its fields are unchanged.
        self._knows_autograd = [True] * len(tensors)
        if offsets is not None:
            self._read_fields(tensors, offsets)
        self._autograd = _autograd_flags(where(tensors, self._knows_autograd))

    def _read_fields(self, tensors: list[Tensor], offsets: _FieldOffsets) -> None:
        # A DTensor's own storage has no memory.
        dense = [tensor for tensor in tensors if type(tensor) is not DTensor]
        impls = [tensor._cdata for tensor in tensors]
        storages = [tensor.untyped_storage()._cdata for tensor in dense]
        self._levels = [
            _views(self._ids, offsets.python_object),
            _views(impls, offsets.tensor_impl),
            _views(storages, offsets.storage_impl),
        ]
        # Another thread may have freed an object since its address was taken. So the pointers to the objects are
        # compared first, in the same expression that reads them.
        impl_pointers = map(operator.attrgetter("_cdata"), tensors)
        storage_pointers = map(torch._C._storage_address, dense)  # type: ignore[attr-defined]
        pointers_match = map(operator.eq, chain(storage_pointers, impl_pointers), storages + impls)
        valid_levels = chain.from_iterable(compress([self._levels], map(all, [pointers_match])))
        self._contents = list(map(b"".join, valid_levels)) or None
        if self._contents is None:
            return
        if offsets.autograd_pointer is not None:
            _, impl_words, _ = (array("Q", level) for level in self._contents)
            first = (offsets.autograd_pointer - offsets.tensor_impl.start) // _WORD_BYTES
            self._knows_autograd = list(
                map(bool, impl_words[first :: len(offsets.tensor_impl) // _WORD_BYTES])
            )
        if native.fast_checks is not None:
            fields = (offsets.python_object, offsets.tensor_impl, offsets.storage_impl)
            spans = b"".join(map(_spans, (self._ids, impls, storages), fields))
            self._memory = _ExpectedMemory(spans=spans, contents=b"".join(self._contents))
            self._levels = []

    def _has_same_fields(self, tensors: list[Tensor]) -> bool:
        if self._memory is not None:
            return native.fast_checks.has_items(tensors, self._packed_ids) and self._memory.holds()
        if self._contents is None or list(map(id, tensors)) != self._ids:
            return False
        # This runs no bytecode, so it keeps the GIL. It stops at the first level that differs.
        return all(map(operator.eq, map(b"".join, self._levels), self._contents))

    def holds(self, tensors: list[Tensor]) -> bool:
        if self._autograd is None or not self._has_same_fields(tensors):
            return False
        if self._answers and list(map(_ask_getters, compress(tensors, self._needs_getters))) != self._answers:
            return False
        return _autograd_flags(where(tensors, self._knows_autograd)) == self._autograd


def _views(addresses: list[int], offsets: range) -> list[memoryview]:
    return [host_memory(address + offsets.start, len(offsets)) for address in addresses]


def _spans(addresses: list[int], offsets: range) -> bytes:
    spans = array("Q")
    for address in addresses:
        spans.extend((address + offsets.start, len(offsets)))
    return spans.tobytes()


def _autograd_flags(tensors: list[Tensor]) -> list[bool] | None:
    """Return `requires_grad` and `is_leaf`. They are not fields: a view derives them from its base."""
    requires_grad = list(map(_REQUIRES_GRAD, tensors))
    try:
        return [*requires_grad, *map(_IS_LEAF, compress(tensors, requires_grad))]
    except RuntimeError:  # a view that was made under `no_grad`, of a base that was written since
        return None


def _ask_getters(tensor: Tensor) -> list[Any] | None:
    """Return all that the compared bytes stand for."""
    if not can_guard(tensor):
        return None
    answers = [type(tensor), tensor._cdata, tensor.dtype, tensor.device, tensor.is_conj(), tensor.is_neg()]
    answers += [tensor.shape, tensor.stride(), tensor.storage_offset()]
    answers += [id(tensor._backward_hooks), id(tensor._post_accumulate_grad_hooks)]
    if type(tensor) is not DTensor:
        storage = tensor.untyped_storage()
        answers += [id(storage), storage.data_ptr(), storage.nbytes()]
    return answers


@functools.cache
def _field_offsets() -> _FieldOffsets | None:
    """Run the self-test. Returns None if this PyTorch or Python does not work as the module assumes."""
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        return None
    try:
        with torch._C.DisableTorchFunction(), torch.inference_mode(False), torch.no_grad():
            offsets = _find_offsets()
            return offsets if all(_notices(change, offsets) for change in _PROBE_CHANGES) else None
    except (AttributeError, OSError, RuntimeError, TypeError, ValueError):
        return None


def _new_probe() -> Tensor:
    """Return a tensor whose sizes, strides and offset all differ."""
    elements = torch.empty(1024, dtype=torch.complex64, device="cpu")
    return elements.as_strided((2, 3, 4, 6, 7), (11, 13, 17, 19, 23), 29).data


def _find_offsets() -> _FieldOffsets:
    """Search the objects of a tensor for the values of their fields. Raises ValueError if one is missing."""
    probe = _new_probe()
    probe._backward_hooks = {}
    probe._post_accumulate_grad_hooks = {}
    hooks = [id(probe._backward_hooks), id(probe._post_accumulate_grad_hooks)]
    geometry = [*probe.shape, *probe.stride(), int(probe.storage_offset())]
    dispatch_keys = torch._C._dispatch_keys(probe).raw_repr()
    storage = probe.untyped_storage()
    tensor_impl = _span_of([storage._cdata, *geometry, dispatch_keys], probe._cdata)
    return _FieldOffsets(
        python_object=_span_of([id(Tensor), probe._cdata, *hooks], id(probe)),
        tensor_impl=tensor_impl,
        storage_impl=_span_of([storage.data_ptr(), storage.nbytes(), id(storage)], storage._cdata),
        autograd_pointer=_find_autograd_pointer(tensor_impl),
    )


def _find_autograd_pointer(tensor_impl: range) -> int | None:
    """Return the offset of the one word that stops being null when a tensor first requires a gradient."""
    probe = _new_probe()
    fields = host_memory(probe._cdata + tensor_impl.start, len(tensor_impl))
    before = array("Q", bytes(fields))
    probe.requires_grad_()
    changed = [index for index, word in enumerate(array("Q", bytes(fields))) if word != before[index]]
    return (
        tensor_impl.start + changed[0] * _WORD_BYTES if len(changed) == 1 and not before[changed[0]] else None
    )


def _span_of(values: list[int], address: int) -> range:
    """Return the offsets from the first to the last of `values`, which an object has as words in that order."""
    # The object's size is unknown, so the search may reach unmapped memory.
    words = array("Q", readable_bytes(address, _SEARCHED_BYTES))
    first = last = words.index(values[0])
    for value in values[1:]:
        last = words.index(value, last + 1)
    return range(first * _WORD_BYTES, (last + 1) * _WORD_BYTES)


_PROBE_CHANGES: tuple[Callable[[Tensor], object], ...] = (
    lambda probe: setattr(probe, "data", probe.view(torch.float64)),
    lambda probe: setattr(probe, "data", probe.transpose(3, 4)),
    lambda probe: setattr(probe, "data", probe.as_strided(probe.shape, probe.stride(), 0)),
    lambda probe: setattr(probe, "data", _new_probe()),
    lambda probe: torch._C._set_conj(probe, True),
    lambda probe: torch._C._set_neg(probe, True),
    lambda probe: probe.requires_grad_(),
    lambda probe: probe.untyped_storage().resize_(0),
    lambda probe: torch.utils.swap_tensors(probe, probe.data),
)


def _notices(change: Callable[[Tensor], object], offsets: _FieldOffsets) -> bool:
    probe = _new_probe()
    guard = _MetadataGuard([probe], offsets)
    held_before = guard.holds([probe])
    change(probe)
    return held_before and not guard.holds([probe])
