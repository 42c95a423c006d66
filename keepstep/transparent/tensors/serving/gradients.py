"""Make the gradients that outlive an update available to a replacement, without keeping those that are dead.

Nearly all scripts discard their gradients after the update. To notice the others, each large gradient is
*watched*: it gets a subclass whose first use copies it. A replacement gets watched zeros for the gradients that
its replica has discarded, so it notices if it needs one after all.

A sparse gradient has the size of a batch, so the heap holds it like any other tensor.
"""

from __future__ import annotations

import atexit
import operator
import threading
import weakref
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import accumulate, compress, repeat
from typing import Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage
from torch.distributed.tensor import DTensor
from torch.utils import _foreach_utils
from torch.utils._pytree import tree_leaves

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.serving import retention
from keepstep.transparent.tensors.storages import memory, readings
from keepstep.transparent.tensors.storages.layout import distribute, has_storage, placement_of
from keepstep.transparent.tensors.storages.memory import Geometry
from keepstep.worker.mirror.shard.distribution import Sharding, UnusualGradients, has_sharding, zero_gradient
from keepstep.worker.process import native
from keepstep.worker.process.columns import are_present, assign, column, where
from keepstep.worker.tensors.checksums import as_bytes
from keepstep.worker.tensors.tensors import dtype_named, in_memory_order, local_part, local_tensor
from keepstep.worker.tensors.value_format import Segment
from keepstep.worker.tensors.version_counters import own_versions

_METADATA = frozenset(
    """
    _backward_hooks _base _is_view _is_zerotensor _version detach_ device dim dtype element_size get_device
    grad grad_dtype grad_fn is_complex is_conj is_contiguous is_cpu is_cuda is_floating_point is_inference is_leaf
    is_meta is_mkldnn is_neg is_nested is_quantized is_sparse itemsize layout names nbytes ndim numel
    requires_grad requires_grad_ retains_grad shape size storage_offset stride
    """.split()  # noqa: SIM905
)
IN_HEAP = "in the heap"  # in place of the dtype of a sparse gradient that the update has left as it was
_CLEARING = frozenset({"zero_", "_foreach_zero_"})
_GRADIENT = operator.attrgetter("grad")
_LAYOUT = operator.attrgetter("layout")
_LOCAL_TENSOR = operator.attrgetter("_local_tensor")
_NBYTES = operator.attrgetter("nbytes")

_owners: weakref.WeakSet[Gradients] = weakref.WeakSet()


@torch._disable_dynamo
def _intercept(cls: type, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
    name = getattr(func, "__name__", "")
    if name in ("__get__", "__set__"):
        name = getattr(func.__self__, "__name__", "")
    if name in _METADATA:
        with torch._C.DisableTorchFunctionSubclass():
            return func(*args, **(kwargs or {}))
    _note_uses(tree_leaves((args, kwargs)), read=name not in _CLEARING)
    with torch._C.DisableTorchFunctionSubclass():
        return func(*args, **(kwargs or {}))


def _note_uses(values: Iterable[Any], *, read: bool) -> None:
    for value in values:
        for owner in _owners if _unwatch(value) else ():
            owner.note_use(value, read=read)


def note_overwritten(gradients: Iterable[Tensor]) -> None:
    """Stop watching gradients that a CUDA graph is about to overwrite. Their next use would look like a read."""
    _note_uses(gradients, read=False)


class WatchedTensor(Tensor):
    """A gradient that has not been used since the update."""

    __slots__ = ()
    __torch_function__: Any = classmethod(_intercept)


class WatchedDTensor(DTensor):
    """A sharded gradient that has not been used since the update."""

    __slots__ = ()
    __torch_function__: Any = classmethod(_intercept)


_WATCHED: dict[type[Tensor], type[Tensor]] = {Tensor: WatchedTensor, DTensor: WatchedDTensor}
_BASES = {watched: base for base, watched in _WATCHED.items()}


def register_watched_classes() -> None:
    """Keep gradient clipping from choosing other kernels, and so another rounding, for watched gradients."""
    _foreach_utils._foreach_supported_types.extend(_BASES)
    atexit.register(_unwatch_all)


def _unwatch_all() -> None:
    """Stop watching at exit. A script's `__del__` may use a gradient after this module's globals are gone."""
    for owner in _owners:
        for gradient in owner.unused():
            _unwatch(gradient)


def _unwatch(value: Any) -> bool:
    base = _BASES.get(type(value))
    if base is not None:
        value.__class__ = base
    return base is not None


def _dense(gradient: Tensor) -> Tensor | None:
    """Return the local elements in memory order, or None if they are not one block of memory."""
    local = local_tensor(gradient)
    if type(local) is Tensor and local.layout is torch.strided and local.is_contiguous():
        return local
    if not has_storage(local):
        return None
    local = in_memory_order(local.detach())
    return local if local.is_contiguous() else None


def _version(gradient: Tensor) -> int:
    if type(gradient) is Tensor:
        return gradient._version
    with torch._C.DisableTorchFunctionSubclass():
        return gradient._version + (local_tensor(gradient)._version if isinstance(gradient, DTensor) else 0)


def _plain_parts(gradients: list[Tensor]) -> list[Tensor] | None:
    """Return the local tensors, if all gradients are of one class and those are ordinary strided tensors."""
    parts = list(map(_LOCAL_TENSOR, gradients)) if set(map(type, gradients)) == {DTensor} else gradients
    return (
        parts if set(map(type, parts)) == {Tensor} and set(map(_LAYOUT, parts)) == {torch.strided} else None
    )


def _versions(gradients: list[Tensor]) -> list[int]:
    """Return the `_version` of each gradient."""
    parts = _plain_parts(gradients)
    if parts is None:
        return list(map(_version, gradients))
    if parts is gradients:
        return own_versions(gradients)
    return list(map(operator.add, own_versions(gradients), own_versions(parts)))


def _weak_references(gradients: list[Tensor]) -> list[weakref.ref[Tensor]]:
    if native.fast_checks is None:
        return list(map(weakref.ref, gradients))
    references: list[weakref.ref[Tensor]] = native.fast_checks.weak_references(gradients)
    return references


def _are_small(parts: Iterable[Tensor]) -> bool:
    """Return whether the tensors together are small enough to be copied at every step."""
    return all(map(retention.ALWAYS_COPIED_BYTES.__ge__, accumulate(map(_NBYTES, parts))))


class _GradientColumns(NamedTuple):
    """Parameters that have a gradient, as parallel lists."""

    names: list[str]
    parameters: list[Tensor]
    gradients: list[Tensor]

    @classmethod
    def of(cls, parameters: Mapping[str, Tensor]) -> _GradientColumns:
        gradients = list(map(_GRADIENT, parameters.values()))
        columns = cls(list(parameters), list(parameters.values()), gradients)
        has_gradient = are_present(gradients)
        return columns if all(has_gradient) else columns.select(has_gradient)

    def select(self, mask: list[bool]) -> _GradientColumns:
        return _GradientColumns(
            names=list(compress(self.names, mask)),
            parameters=list(compress(self.parameters, mask)),
            gradients=list(compress(self.gradients, mask)),
        )


@dataclass(slots=True)
class _Gradient:
    """A gradient after the update.

    Attributes:
        stepped: Whether the update was its parameter's.
        missing: Zeros stand in for it.
        overwritten: The script has read it after autograd had added to it, or in a CUDA graph.
        refused: The script has read it, and there was no memory for a copy.
        reference: Set until its first use. `torch.utils.swap_tensors` rejects tensors with weak references.
    """

    name: str
    dtype: torch.dtype
    stepped: bool
    missing: bool
    overwritten: bool = False
    refused: bool = False
    version: int = 0
    copy: Tensor | None = None
    reference: weakref.ref[Tensor] | None = None

    def unused(self) -> Tensor | None:
        """Return the gradient if it is alive and the script has not used it."""
        return None if self.reference is None else self.reference()


class _UnusedGradients(NamedTuple):
    """The fields of the `_Gradient` records of watched gradients, as parallel lists.

    Most scripts discard all their gradients unused, and then no record is ever needed. Records for each step would
    also bring on the garbage collector's full collections.
    """

    names: list[str]
    dtypes: list[torch.dtype]
    are_stepped: list[bool]
    versions: list[int]
    references: list[weakref.ref[Tensor]]
    ids: list[int]

    def records(self) -> list[_Gradient]:
        rows = zip(self.names, self.dtypes, self.are_stepped, self.versions, self.references, strict=True)
        return [
            _Gradient(name, dtype, is_stepped, missing=False, version=version, reference=reference)
            for name, dtype, is_stepped, version, reference in rows
        ]


class Gradients:
    """The gradients of the commit-point optimizers' parameters, by the parameters' names.

    Attributes:
        needed: Names of the gradients that the script uses after an update. They are always copied.
        carried: Names of those that it uses after another optimizer's update. They may not be reduced yet, so
            they go into the snapshot.
        shardings: Of those that were not distributed like their parameters, at the last commit point. None after the
            restore of a checkpoint of a release up to 0.6.0, which does not say.
    """

    def __init__(self, lock: threading.RLock, on_copied: Callable[[], None]) -> None:
        self.needed: set[str] = set()
        self.carried: set[str] = set()
        self.shardings: Mapping[str, Sharding] | None = {}
        self._unusual = UnusualGradients()
        self._misused: list[str] = []
        self.storage_keys: set[int] = set()  # during a capture, the `_cdata` of their storages
        self._lock = lock
        self._on_copied = on_copied
        self._kept: dict[str, _Gradient] = {}
        self._parameters: Mapping[str, Tensor] = {}
        self._current = _GradientColumns.of({})  # during a capture, those that are one block of memory
        self._dense_parts: list[Tensor] = []  # those blocks
        self._selection: readings.Selection | None = None
        self._in_snapshot: Collection[str] = ()
        self._sparse: dict[str, tuple[int, int]] = {}  # the id and version of each, at the commit point
        self._watched: dict[int, _Gradient] = {}  # by the tensor's id
        self._unrecorded: _UnusedGradients | None = None  # not yet in `_kept` and `_watched`
        self._dead_references: list[weakref.ref[Tensor]] = []  # of the previous step, during an update
        _owners.add(self)

    # ---- at a commit point ----------------------------------------------------------------------

    def before_capture(self, parameters: Mapping[str, Tensor]) -> None:
        """Stop watching, and find the current gradients. A GPU may still be computing them."""
        self._stop_watching()
        self.shardings = self._unusual.find(parameters)
        found = _GradientColumns.of(parameters)
        self._sparse = {}
        parts = _plain_parts(found.gradients)
        if parts is None or not all(map(Tensor.is_contiguous, parts)):
            for name, gradient in zip(found.names, found.gradients, strict=True):
                if gradient.is_sparse:
                    self._sparse[name] = id(gradient), _version(gradient)
            dense = [None if gradient.is_sparse else _dense(gradient) for gradient in found.gradients]
            found = found.select([part is not None for part in dense])
            parts = [part for part in dense if part is not None]
        self._current = found
        self._dense_parts = parts
        # A Python object for each storage would survive until the next step, and bring on garbage collections.
        self.storage_keys = set(map(torch._C._storage_address, parts))  # type: ignore[attr-defined]
        # A view of a freed storage keeps its size, and its address is then only its offset.
        offsets_bytes = map(operator.mul, map(Tensor.storage_offset, parts), column(parts, "itemsize"))
        if any(map(operator.eq, map(Tensor.data_ptr, parts), offsets_bytes)):
            parts = [part if part.untyped_storage().nbytes() else part.new_empty(0) for part in parts]
        self._selection = readings.Selection(parts, sampled=True)

    def sample(self) -> readings.Reading:
        """Sample the current gradients, for `digests`."""
        assert self._selection is not None
        return readings.Reading(self._selection)

    def unused(self) -> list[Tensor]:
        """Return the watched gradients that are alive. This needs no lock."""
        unrecorded = self._unrecorded
        found: list[Any] = [] if unrecorded is None else list(map(operator.call, unrecorded.references))
        found += map(_Gradient.unused, list(self._watched.values()))
        return where(found, are_present(found))

    def _make_records(self) -> None:
        """Enter the unrecorded gradients into `_kept` and `_watched`. Any thread."""
        if self._unrecorded is None:
            return
        with self._lock:
            if (unrecorded := self._unrecorded) is not None:
                records = unrecorded.records()
                self._kept = dict(zip(unrecorded.names, records, strict=True))
                self._watched = dict(zip(unrecorded.ids, records, strict=True))
                self._unrecorded = None

    def _stop_watching(self) -> None:
        if self._unrecorded is not None and self.unused():
            self._make_records()
        for kept in list(self._watched.values()):
            if (gradient := kept.unused()) is None or not _unwatch(gradient):
                continue
            if self._is_attached(kept) and _version(gradient) != kept.version:
                self._learn(kept)  # autograd has added to it
        self._watched = {}

    def _is_attached(self, kept: _Gradient) -> bool:
        parameter, gradient = self._parameters.get(kept.name), kept.unused()
        return parameter is not None and gradient is not None and parameter.grad is gradient

    def forget_parameters(self) -> None:
        self._parameters = {}

    def uncopied(self) -> list[str]:
        """Return the names of the gradients that the script has used again, and that found no room for a copy."""
        return [name for name, kept in self._kept.items() if kept.refused]

    def take_misused(self) -> list[str]:
        """Return the names of the missing gradients that this replacement has used."""
        self._stop_watching()
        found, self._misused = self._misused, []
        return found

    def stand_ins(self, stepping: Collection[int]) -> list[str]:
        """Return the names of the missing gradients that the coming update would use as they are."""
        return [
            name
            for name, kept in self._kept.items()
            if kept.missing and self._is_attached(kept) and id(self._parameters[name]) in stepping
        ]

    def _learn(self, kept: _Gradient) -> None:
        (self.needed if kept.stepped else self.carried).add(kept.name)
        if kept.missing:
            self._misused.append(kept.name)

    def for_snapshot(
        self,
        stepping: Collection[int],
        slot_of: Callable[[Tensor, bool], int | None],
        mirrored: Collection[int] | None,
        *,
        is_any_reached: bool,
    ) -> tuple[list[list[Any]], dict[str, str]]:
        """Describe the gradients whose bytes are in the snapshot.

        Args:
            slot_of: Returns the slot of a tensor's storage, if the heap has reached it or the flag is set.
            mirrored: The ids of the parameters whose gradients are in the rank's mirror, if it has one.
            is_any_reached: Whether the heap has reached one of `storage_keys`.

        Returns:
            The descriptions, and the dtypes of the gradients that are in neither the snapshot nor the mirror.
        """
        ids = set(map(id, self._current.parameters))
        if not is_any_reached and ids.issubset(stepping) and (mirrored is None or ids.issubset(mirrored)):
            self._in_snapshot = ()
            return [], {}
        small = _are_small(self._dense_parts)
        described: list[list[Any]] = []
        left_out = {}
        for name, parameter, gradient, dense in zip(*self._current, self._dense_parts, strict=True):
            unmirrored = mirrored is not None and id(parameter) not in mirrored
            if id(parameter) in stepping:
                wanted = unmirrored and (small or name in self.needed)  # another rank's ZeRO partition
            else:
                wanted = unmirrored or small or name in self.carried
            if (slot := slot_of(dense, wanted)) is not None:
                described.append(
                    [
                        name,
                        slot,
                        dense.device.type,
                        Geometry.of(local_tensor(gradient)),
                        placement_of(gradient),
                    ]
                )
            elif unmirrored:
                left_out[name] = str(gradient.dtype)
        self._in_snapshot = {row[0] for row in described}
        return described, left_out

    def whole_storages(self, parameters: Collection[int], *, min_bytes: int) -> list[UntypedStorage]:
        """Return the storages that hold nothing but the gradient of one of these parameters, given by id."""
        return [
            storage
            for parameter, dense in zip(self._current.parameters, self._dense_parts, strict=True)
            if id(parameter) in parameters and min_bytes <= dense.nbytes
            if dense.nbytes == (storage := dense.untyped_storage()).nbytes()
        ]

    def digests(self, stepping: Collection[int], samples: readings.Reading) -> dict[str, int]:
        """Reduce the samples to a number for the gradients of the coming update, and one for the others."""
        if set(map(id, self._current.parameters)).issubset(stepping):
            return {"update": zlib.crc32(samples.joined), "waiting": 0}
        parts: dict[str, list[Segment]] = {"update": [], "waiting": []}
        for name, parameter, value in zip(
            self._current.names, self._current.parameters, samples.values, strict=True
        ):
            if id(parameter) in stepping:
                parts["update"].append(value)
            elif name not in self._in_snapshot:
                parts["waiting"].append(value)
        return {key: zlib.crc32(b"".join(values)) for key, values in parts.items()}

    def end_capture(self) -> None:
        self._current = _GradientColumns.of({})
        self._dense_parts = []
        self._selection = None
        self.storage_keys = set()

    def release(self) -> None:
        self._stop_watching()
        self._parameters = {}
        self._kept = {}
        # Freeing these now and creating the next ones after the update would look to the collector like growth.
        unrecorded, self._unrecorded = self._unrecorded, None
        self._dead_references = [] if unrecorded is None else unrecorded.references

    def retain(
        self, parameters: Mapping[str, Tensor], stepped: Collection[int], missing: Collection[str] = ()
    ) -> None:
        """Copy or watch the gradients, right after an update."""
        self._parameters = parameters
        self._kept = {}
        self._watched = {}
        self._unrecorded = None
        found = _GradientColumns.of(parameters)
        before, self._sparse = self._sparse, {}
        if not (before or missing or self.needed or self._in_snapshot) and self._watch_all(found, stepped):
            self._dead_references = []
            return
        small = _are_small(local_tensor(gradient) for gradient in found.gradients if not gradient.is_sparse)
        records: list[_Gradient] = []
        to_watch: list[Tensor] = []
        for name, parameter, gradient in zip(*found, strict=True):
            if name in before and before[name] == (id(gradient), _version(gradient)):
                self._sparse[name] = before[name]
                continue
            kept = _Gradient(name, gradient.dtype, id(parameter) in stepped, name in missing)
            self._kept[name] = kept
            if name in self._in_snapshot and not kept.stepped:
                continue
            if (small or name in self.needed) and not kept.missing:
                kept.copy = _copy(gradient)
            if kept.copy is None and name not in self._in_snapshot and type(gradient) in _WATCHED:
                records.append(kept)
                to_watch.append(gradient)
        self._watch(records, to_watch)

    def _watch_all(self, found: _GradientColumns, stepped: Collection[int]) -> bool:
        """Do the work of `retain` without a loop, and return True, if all gradients are alike and need no copy."""
        gradients = found.gradients
        parts = _plain_parts(gradients)
        if parts is None or _are_small(parts) or len(set(map(id, gradients))) < len(gradients):
            return False
        if parts is gradients and any(are_views := are_present(column(gradients, "_base"))):
            # DDP reuses its bucket views. An alias dies when the script discards it, as other gradients do.
            aliases = list(map(Tensor.detach, where(gradients, are_views)))
            assign(where(found.parameters, are_views), "grad", aliases)
            gradients = column(found.parameters, "grad")
        self._unrecorded = _UnusedGradients(
            names=found.names,
            dtypes=column(gradients, "dtype"),
            are_stepped=list(map(stepped.__contains__, map(id, found.parameters))),
            versions=_versions(gradients),
            references=_weak_references(gradients),
            ids=list(map(id, gradients)),
        )
        assign(gradients, "__class__", repeat(_WATCHED[type(gradients[0])]))
        return True

    def _watch(self, records: list[_Gradient], gradients: list[Tensor]) -> None:
        for kept, gradient, version in zip(records, gradients, _versions(gradients), strict=True):
            watched = gradient
            if type(gradient) is Tensor and gradient._base is not None:
                # DDP reuses its bucket views. An alias dies when the script discards it, as other gradients do.
                self._parameters[kept.name].grad = watched = gradient.detach()
            elif type(gradient) in _BASES:  # it is also the gradient of an earlier parameter
                continue
            kept.version = version
            kept.reference = weakref.ref(watched)
            self._watched[id(watched)] = kept
            watched.__class__ = _WATCHED[type(watched)]

    def note_use(self, gradient: Tensor, *, read: bool) -> None:
        """Handle the script's first use of a watched gradient, before it happens. It may be another owner's."""
        self._make_records()
        if (kept := self._watched.pop(id(gradient), None)) is None or kept.unused() is None:
            return
        if read:
            memory.await_stream(gradient)
        with self._lock:
            kept.reference = None
            if not read:
                return
            self._learn(kept)
            # During a capture, a copy would enter the script's graph and hold nothing until a replay.
            is_captured = gradient.is_cuda and torch.cuda.is_current_stream_capturing()
            kept.overwritten = is_captured or _version(gradient) != kept.version
            if not (kept.overwritten or kept.missing):
                kept.copy = _copy(gradient)
                kept.refused = kept.copy is None and _dense(gradient) is not None
                self._on_copied()

    # ---- as a source ----------------------------------------------------------------------------

    def pieces(self) -> tuple[dict[str, str], dict[str, Tensor], list[str], Callable[[], bool]]:
        """Return what can be served.

        Returns:
            The dtype of every gradient, the bytes of the available ones, the names of those that autograd has
            added to, and a function that tells whether the bytes are still valid.
        """
        self._make_records()
        found, overwritten = {}, []
        live: list[tuple[Tensor, _Gradient]] = []
        for name, kept in self._kept.items():
            if kept.copy is not None:
                found[name] = kept.copy
            elif kept.overwritten:
                overwritten.append(name)
            elif (gradient := kept.unused()) is not None and not kept.missing:
                with torch._C.DisableTorchFunctionSubclass():
                    if _version(gradient) != kept.version:
                        overwritten.append(name)
                    elif (dense := _dense(gradient)) is not None:
                        found[name] = as_bytes(dense.detach())
                        live.append((gradient, kept))
        dtypes = {name: str(kept.dtype) for name, kept in self._kept.items()}
        dtypes |= dict.fromkeys(self._sparse, IN_HEAP)

        def valid() -> bool:
            return all(kept.unused() is one and _version(one) == kept.version for one, kept in live)

        return dtypes, found, overwritten, valid

    # ---- as a replacement -----------------------------------------------------------------------

    def place(
        self,
        parameters: Mapping[str, Tensor],
        dtypes: Mapping[str, str],
        in_snapshot: Mapping[str, tuple[UntypedStorage, Geometry, Any]],
        logged: Mapping[str, Tensor] | None = None,
    ) -> dict[str, Tensor]:
        """Give each parameter the gradient that it had, and return the bytes of the dense ones.

        Gradients that are not in the snapshot get their `logged` values, or else are zeroed.

        Raises:
            RestoreError: If a gradient has placements that cannot be recreated.
        """
        self._in_snapshot, self._sparse = set(in_snapshot), {}
        logged = logged or {}
        found = {}
        for name, parameter in parameters.items():
            gradient = parameter.grad
            _unwatch(gradient)
            if name in in_snapshot:
                storage, geometry, placement = in_snapshot[name]
                local = None if gradient is None or gradient.is_sparse else local_tensor(gradient)
                if local is None or local.untyped_storage() is not storage or Geometry.of(local) != geometry:
                    gradient = distribute(geometry.view(storage), placement, [parameter])
            elif name not in dtypes:
                gradient = None
            elif dtypes[name] == IN_HEAP:
                if gradient is not None:
                    self._sparse[name] = id(gradient), _version(gradient)
            elif gradient is None or not self._can_keep(name, parameter, gradient, dtypes[name]):
                gradient = logged[name] if name in logged else self._zeros(name, parameter, dtypes[name])
            elif name in logged:
                local_part(gradient).copy_(local_tensor(logged[name]))
            else:
                local_part(gradient).zero_()  # in place: DDP rounds differently outside its buckets
            parameter.grad = gradient
            if gradient is not None and (dense := _dense(gradient)) is not None:
                found[name] = as_bytes(dense.detach())
        return found

    def _can_keep(self, name: str, parameter: Tensor, gradient: Tensor, dtype: str) -> bool:
        """Return whether the warm-up's gradient is like the lost rank's, apart from its values."""
        if gradient.is_sparse or str(gradient.dtype) != dtype:
            return False
        return self.shardings is None or has_sharding(gradient, parameter, self.shardings.get(name))

    def _zeros(self, name: str, parameter: Tensor, dtype: str) -> Tensor:
        try:
            return zero_gradient(parameter, (self.shardings or {}).get(name), dtype_named(dtype))
        except ValueError as error:
            raise RestoreError(f"the gradient of {name} cannot be recreated: {error}") from error


def _copy(gradient: Tensor) -> Tensor | None:
    dense = _dense(gradient)
    return None if dense is None else memory.copy_of(as_bytes(dense.detach()))
