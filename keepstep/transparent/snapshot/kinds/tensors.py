"""Kinds for tensors and their storages. The bytes of a storage are the `StorageStore`'s to keep."""

from __future__ import annotations

import ctypes
import gc
import operator
import sys
from collections.abc import Sequence
from itertools import chain, filterfalse
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.fields import (
    DenseDetails,
    DenseParts,
    DistributedParts,
    TensorChildren,
    TensorMeta,
    WrapperDetails,
    WrapperParts,
)
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.kinds.base import (
    CaptureContext,
    Description,
    ObjectKind,
    RestoreContext,
    StampGuard,
)
from keepstep.transparent.snapshot.kinds.graphs import (
    TOO_LARGE,
    TOO_LARGE_REASON,
    is_marked_not_pending,
    mark_not_pending,
    pending_graph,
    with_lost_graph,
)
from keepstep.transparent.snapshot.modules import type_name
from keepstep.transparent.snapshot.rules import UncopyableError
from keepstep.transparent.snapshot.storages import OutsideOptimizers, StorageStore
from keepstep.worker.process.columns import are_present, column, where

_FORMS_WITH_ATTRIBUTES = ("dense", "meta", "sharded")
_DTENSOR = "torch.distributed.tensor.DTensor"
_SHARDED_TENSOR = "torch.distributed._shard.sharded_tensor.api.ShardedTensorBase"
_COMPONENTS = {
    "torch.sparse_coo": ("_indices", "_values"),
    "torch.sparse_csr": ("crow_indices", "col_indices", "values"),
    "torch.sparse_csc": ("ccol_indices", "row_indices", "values"),
}
_IS_LEAF, _GRADIENT = operator.attrgetter("is_leaf"), operator.attrgetter("grad")
_IS_SPARSE = operator.attrgetter("is_sparse")
_PROPERTIES = operator.attrgetter("dtype", "shape", "requires_grad", "is_leaf", "is_meta")
_HOOKS = tuple(map(operator.attrgetter, ("_backward_hooks", "_post_accumulate_grad_hooks")))
_DISTRIBUTED_PARTS = tuple(map(operator.attrgetter, ("_local_tensor", "_spec.mesh", "_spec.placements")))


def _torch() -> Any:
    return sys.modules["torch"]


def _gradient(leaf: Any, storages: StorageStore) -> Any:
    """Return the gradient if the heap holds it. It holds all sparse ones."""
    # A subclass may compute `grad` from its attributes, which are captured anyway and may not be restored yet.
    gradient = _torch().Tensor.grad.__get__(leaf)
    if gradient is None or gradient.is_sparse or not storages.owns_gradient(leaf):
        return gradient
    return None


def _heap_holds_gradient(leaves: list[Any], storages: StorageStore) -> bool:
    """Return whether `_gradient` would find one for any of the tensors."""
    gradients = list(map(_GRADIENT, leaves))
    has_gradient = are_present(gradients)
    if any(map(_IS_SPARSE, where(gradients, has_gradient))):
        return True
    owners = where(leaves, has_gradient)
    if set(map(id, owners)) <= storages.optimizer_ids().parameters:
        return False
    return not all(map(storages.owns_gradient, owners))


def _stamped_gradients(tensors: list[Any], storages: StorageStore) -> list[Any] | None:
    """Return the gradients that the heap holds, or None unless each tensor is a leaf or a result like a kept loss."""
    results = list(filterfalse(_IS_LEAF, tensors))
    if not all(is_marked_not_pending(result.grad_fn) and not result.retains_grad for result in results):
        return None
    if not results and not _heap_holds_gradient(tensors, storages):
        return [None] * len(tensors)
    return [_gradient(tensor, storages) if tensor.is_leaf else None for tensor in tensors]


def _head(tensor: Any, capture: CaptureContext, *, with_attributes: bool) -> list[Any]:
    """Return the children that precede the parts. See `TensorChildren`."""
    gradient = _gradient(tensor, capture.storages) if tensor.is_leaf else None
    attributes = cpython.instance_dict(tensor) or None
    return [type(tensor), attributes if with_attributes else None, gradient, tensor._backward_hooks]


def _storage(tensor: Any, capture: CaptureContext) -> Any:
    storage = tensor.untyped_storage()
    capture.add_viewers([storage], [tensor])
    return storage


def _bytes_of(storage: Any) -> Any:
    return _torch().empty(0, dtype=_torch().uint8, device=storage.device).set_(storage)


def _identities(attributes: dict[str, Any]) -> tuple[Any, ...]:
    return *attributes, *map(id, attributes.values())


def _geometry(tensor: Any) -> tuple[Any, ...]:
    """Return the stored form of a `TensorGeometry`."""
    return str(tensor.dtype), tensor.storage_offset(), tuple(tensor.size()), tensor.stride()


def _dtype(name: str) -> Any:
    return getattr(_torch(), name.removeprefix("torch."))


def to_bytes(tensor: Any) -> bytes:
    """Return the items of a small tensor on the CPU."""
    dense = tensor.contiguous()
    return ctypes.string_at(dense.data_ptr(), dense.nbytes) if dense.nbytes else b""


def from_bytes(dtype: str, shape: tuple[int, ...], data: bytes) -> Any:
    """The inverse of `to_bytes`."""
    tensor = _torch().empty(shape, dtype=_dtype(dtype), device="cpu")
    ctypes.memmove(tensor.data_ptr(), data, min(len(data), tensor.nbytes))
    return tensor


class _LeafGuard:
    """Stands for the stamps of leaves whose gradients are not in the heap, such as parameters."""

    def __init__(self, tensors: list[Any]) -> None:
        from keepstep.worker.tensors.guard import TensorGuard

        self._metadata = TensorGuard(tensors)
        self._attributes = self._describe_attributes(tensors, [])

    def _describe_attributes(self, tensors: list[Any], held: list[Any]) -> object:
        """Return a value that changes with the attributes, and keep in `held` what the nodes refer to."""
        raise NotImplementedError

    def _holds(self, tensors: list[Any], capture: CaptureContext) -> bool:
        return (
            self._describe_attributes(tensors, capture.held) == self._attributes
            and self._metadata.holds(tensors)
            and not _heap_holds_gradient(tensors, capture.storages)
        )


class _DenseLeafGuard(_LeafGuard):
    """The guard of tensors whose nodes refer to their attribute dicts and their storages."""

    _outside_optimizers: OutsideOptimizers | None = None

    def _describe_attributes(self, tensors: list[Any], held: list[Any]) -> object:
        attributes = list(map(vars, tensors))
        held.append(referents := attributes + gc.get_referents(*tensors))
        return cpython.item_addresses(referents), list(map(bool, attributes))

    def __call__(self, tensors: list[Any], capture: CaptureContext) -> bool:
        torch = _torch()
        # The store keeps the optimizers' storages alive, and needs no tensors to describe them.
        selection = self._outside_optimizers
        if selection is not None and not selection.is_current(capture.storages):
            selection = None
        viewers = tensors if selection is None else selection.select(tensors)
        with torch._C.DisableTorchFunction():
            try:
                # Before the check, or another thread could free a storage that the walk then visits.
                capture.held.append(storages := list(map(torch.Tensor.untyped_storage, viewers)))
            except RuntimeError:  # a sparse tensor has none
                return False
            if not self._holds(tensors, capture):
                return False
        capture.add_viewers(storages, viewers)
        self._outside_optimizers = selection or OutsideOptimizers(storages, capture.storages)
        return True


class _DistributedLeafGuard(_LeafGuard):
    """The guard of DTensors. Their nodes have the attributes themselves, and refer to their local tensors."""

    def _describe_attributes(self, tensors: list[Any], held: list[Any]) -> object:
        attributes: list[Any] = list(map(vars, tensors))
        items = chain.from_iterable(chain.from_iterable(map(dict.items, attributes)))
        referents = [*attributes, *items, *column(tensors, "_local_tensor"), *gc.get_referents(*tensors)]
        held.append(referents)
        return cpython.item_addresses(referents), list(map(len, attributes))

    def __call__(self, tensors: list[Any], capture: CaptureContext) -> bool:
        with _torch()._C.DisableTorchFunction():
            return self._holds(tensors, capture)


class Tensors(ObjectKind):
    """A tensor. `TensorMeta` lists its forms."""

    always_matched = True

    def stamps(self, objects: list[Any], capture: CaptureContext) -> list[Any] | None:
        torch, cls = _torch(), type(objects[0])
        is_dense = cls is torch.nn.Parameter or cls is torch.Tensor
        if not is_dense and type_name(cls) != _DTENSOR:
            return None
        with torch._C.DisableTorchFunction():
            if (gradients := _stamped_gradients(objects, capture.storages)) is None:
                return None
            attributes = list(map(vars, objects))
            getters = _HOOKS if is_dense else (*_HOOKS, *_DISTRIBUTED_PARTS)
            parts = [attributes, gradients, *(list(map(getter, objects)) for getter in getters)]
            values = [map(getter, objects) for getter in (_PROPERTIES, cls.stride)]
            values.append(map(len, map(gc.get_referents, objects)))
            try:
                if is_dense:
                    parts.append(list(map(cls.untyped_storage, objects)))
                    capture.add_viewers(parts[-1], objects)
                    values += [
                        map(getter, objects) for getter in (cls.storage_offset, cls.is_conj, cls.is_neg)
                    ]
                    values.append(map(bool, attributes))
                else:  # the node has the attributes themselves, and not their dict
                    capture.held.append(copies := [own.copy() for own in attributes])
                    values.append(map(_identities, copies))
                capture.held.append(parts)
                return list(zip(*(map(id, part) for part in parts), *values, strict=True))
            except RuntimeError:  # a sparse or nested tensor has no storage or no strides
                return None

    def guard(self, objects: list[Any], capture: CaptureContext) -> StampGuard | None:
        torch = _torch()
        is_dense = type(objects[0]) in (torch.nn.Parameter, torch.Tensor)
        if not is_dense and type_name(type(objects[0])) != _DTENSOR:
            return None
        with torch._C.DisableTorchFunction():
            if not all(map(_IS_LEAF, objects)) or _heap_holds_gradient(objects, capture.storages):
                return None
        return _DenseLeafGuard(objects) if is_dense else _DistributedLeafGuard(objects)

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        with _torch()._C.DisableTorchFunction():  # a subclass would see these calls
            form, details, parts = self._parts(obj, capture)
            # In the other forms, the parts are among the attributes.
            with_attributes = form in _FORMS_WITH_ATTRIBUTES
            head = _head(obj, capture, with_attributes=with_attributes)
            graph = None
            omission = ""
            if with_attributes and obj.grad_fn is not None:
                pending = pending_graph(obj.grad_fn)
                if pending is TOO_LARGE:
                    omission = TOO_LARGE_REASON
                elif pending is not None:
                    graph, saved_tensors = pending
                    parts += [_storage(saved, capture) for saved in saved_tensors]
                else:
                    mark_not_pending(obj.grad_fn)
            meta = ((form, details, obj.requires_grad, obj.is_leaf), graph)
        return Description("tensor", type_name(type(obj)), meta, head + parts, omission=omission)

    @staticmethod
    def _parts(tensor: Any, capture: CaptureContext) -> tuple[str, Any, list[Any]]:
        torch, cls = _torch(), type(tensor)
        if cls.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
            sizes = tuple(tensor.shape), tensor.stride()
            if cls.__name__ == "DTensor":
                return "distributed", sizes, [tensor._local_tensor, tensor.device_mesh, tensor.placements]
            if _SHARDED_TENSOR in map(type_name, cls.__mro__):
                return "sharded", _geometry(tensor), []
            if hasattr(cls, "__tensor_flatten__") and not tensor.is_nested:
                names, context = tensor.__tensor_flatten__()
                return (
                    "wrapper",
                    (*sizes, tuple(names)),
                    [context, *(getattr(tensor, name) for name in names)],
                )
        elif tensor.is_meta:
            return "meta", _geometry(tensor), []
        elif tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_nested):
            return (
                "dense",
                (_geometry(tensor), tensor.is_conj(), tensor.is_neg()),
                [_storage(tensor, capture)],
            )
        elif (form := str(tensor.layout)) in _COMPONENTS:
            coalesced = tensor.is_coalesced() if form == "torch.sparse_coo" else None
            parts = [getattr(tensor.detach(), name)() for name in _COMPONENTS[form]]
            return form, (tuple(tensor.shape), coalesced), parts
        raise UncopyableError(
            f"this {type_name(cls)} is not made of dense tensors", "Keep a dense tensor across steps instead."
        )

    def needs(self, node: HeapNode) -> Sequence[Any]:
        children = TensorChildren.of(node)
        return [children.cls, *children.parts]

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        meta = TensorMeta.of(node)
        children = TensorChildren.of(node)
        cls = restore.value(children.cls)
        parts = restore.values(children.parts)
        torch = _torch()
        with torch._C.DisableTorchFunction():
            if existing is not None and type(existing) is cls:
                if meta.graph is not None and _has_graph(existing, meta.graph, parts):
                    return existing
                if (
                    meta.is_leaf
                    and existing.is_leaf
                    and restore.is_established(node)
                    and _adapt(existing, meta, parts)
                ):
                    return existing
        with torch.no_grad():
            tensor = _build(cls, meta, parts)
            if type(tensor) is not cls and meta.form in ("dense", "meta"):
                tensor = torch.Tensor._make_subclass(cls, tensor)
        return tensor if meta.is_leaf or not meta.requires_grad else with_lost_graph(tensor)

    def fill(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        meta = TensorMeta.of(node)
        children = TensorChildren.of(node)
        attributes = restore.value(children.attributes)
        gradient = restore.value(children.gradient)
        hooks = restore.value(children.hooks)
        with _torch()._C.DisableTorchFunction():
            if attributes is not None:
                cpython.set_instance_dict(obj, attributes)
            elif meta.form == "dense":
                cpython.instance_dict(obj).clear()
            if meta.is_leaf and obj.requires_grad != meta.requires_grad:
                obj.requires_grad_(meta.requires_grad)
            if meta.is_leaf and _gradient(obj, restore.storages) is not gradient:
                _torch().Tensor.grad.__set__(obj, gradient)
            if obj._backward_hooks is not hooks:
                obj._backward_hooks = hooks
                if hooks is not None and obj.grad_fn is not None:
                    obj.grad_fn._register_hook_dict(obj)


def _has_graph(tensor: Any, graph: bytes, storages: list[Any]) -> bool:
    """Return whether `tensor` has a graph of that shape, and it and the graph view `storages`."""
    pending = None if tensor.grad_fn is None else pending_graph(tensor.grad_fn)
    if pending is None or pending[0] != graph:
        return False
    return cpython.same_items([one.untyped_storage() for one in (tensor, *pending[1])], storages)


def _adapt(tensor: Any, meta: TensorMeta, parts: list[Any]) -> bool:
    """Make an existing tensor equal to the described one, if possible."""
    if meta.form == "dense":
        return _adapt_dense(tensor, meta, parts)
    if meta.form == "distributed":
        distributed = DistributedParts.of(parts)
        if tuple(tensor.shape) != meta.wrapper.shape or tensor.stride() != meta.wrapper.strides:
            return False
        if tensor.placements != distributed.placements:
            return False
        tensor._local_tensor = distributed.local_tensor
        return True
    if meta.form == "wrapper":
        own_tensors = [getattr(tensor, name, None) for name in meta.wrapper.inner_names]
        return cpython.same_items(own_tensors, WrapperParts.of(parts).inner_tensors)
    return meta.form in ("meta", "sharded") and _geometry(tensor) == meta.geometry


def _adapt_dense(tensor: Any, meta: TensorMeta, parts: list[Any]) -> bool:
    storage = DenseParts.of(parts).storage
    geometry = meta.geometry
    if tensor.untyped_storage() is storage and _geometry(tensor) == geometry:
        return True
    if tensor.is_inference() or tensor.device != storage.device or str(tensor.dtype) != geometry.dtype:
        return False
    tensor.data = _build_dense(meta.dense, storage)
    return True


def _build(cls: Any, meta: TensorMeta, parts: list[Any]) -> Any:
    torch = _torch()
    if meta.form == "dense":
        return _build_dense(meta.dense, DenseParts.of(parts).storage)
    if meta.form == "meta":
        geometry = meta.geometry
        return torch.empty_strided(
            geometry.shape, geometry.strides, dtype=_dtype(geometry.dtype), device="meta"
        )
    if meta.form == "sharded":
        geometry = meta.geometry
        return torch.Tensor._make_wrapper_subclass(cls, geometry.shape, dtype=_dtype(geometry.dtype))
    if meta.form == "distributed":
        return _build_distributed(cls, meta.wrapper, DistributedParts.of(parts))
    if meta.form == "wrapper":
        return _build_wrapper(cls, meta.wrapper, WrapperParts.of(parts))
    # The indices may not have arrived yet.
    sparse = meta.sparse
    if meta.form == "torch.sparse_coo":
        return torch.sparse_coo_tensor(
            *parts, sparse.shape, check_invariants=False, is_coalesced=sparse.is_coalesced
        )
    return torch.sparse_compressed_tensor(
        *parts, sparse.shape, layout=_dtype(meta.form), check_invariants=False
    )


def _build_dense(details: DenseDetails, storage: Any) -> Any:
    torch = _torch()
    geometry = details.geometry
    empty = torch.empty(0, dtype=_dtype(geometry.dtype), device=storage.device)
    tensor = empty.set_(storage, geometry.offset, geometry.shape, geometry.strides)
    torch._C._set_conj(tensor, details.is_conjugate)
    torch._C._set_neg(tensor, details.is_negative)
    return tensor


def _build_distributed(cls: Any, details: WrapperDetails, parts: DistributedParts) -> Any:
    shape = _torch().Size(details.shape)
    tensor = cls.from_local(
        parts.local_tensor, parts.mesh, parts.placements, run_check=False, shape=shape, stride=details.strides
    )
    tensor._local_tensor = parts.local_tensor
    return tensor


def _build_wrapper(cls: Any, details: WrapperDetails, parts: WrapperParts) -> Any:
    inner_tensors = dict(zip(details.inner_names, parts.inner_tensors, strict=True))
    return cls.__tensor_unflatten__(
        inner_tensors, parts.context, _torch().Size(details.shape), details.strides
    )


class Storages(ObjectKind):
    """An untyped storage."""

    def stamps(self, objects: list[Any], capture: CaptureContext) -> list[Any] | None:
        capture.memory.storages += objects
        return self.descriptions(objects, capture) if capture.with_storages else None

    @staticmethod
    def descriptions(storages: list[Any], capture: CaptureContext) -> list[Any]:
        """Return what the store says of each storage. Call after the walk has reached the tensors that view them."""
        viewers: list[Any] = list(map(capture.viewers.get, map(id, storages)))
        with _torch()._C.DisableTorchFunction():
            if not all(viewers):
                viewers = [
                    tensors or [_bytes_of(storage)]
                    for storage, tensors in zip(storages, viewers, strict=True)
                ]
            return capture.storages.describe_all(storages, viewers)

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        stamps = self.stamps([obj], capture)
        return Description("storage", "storage", stamps and stamps[0])

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        return restore.storages.materialize(node.meta, existing)
