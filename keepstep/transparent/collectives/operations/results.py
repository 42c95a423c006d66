"""Results of a segment's collectives, recorded so that a warm-up can take the same path without peers.

They are keyed by call site and occurrence, not by position: a warm-up may skip code, such as a download.

Any segment may turn out to be one that a warm-up runs, so all are recorded. To keep that cheap, call sites that
the previous segment had too share an allowance. Other call sites, which in the setup are all of them, may use up
to a limit. A result that is left out is a problem, unless it is model state or was computed by training.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from types import FrameType
from typing import NamedTuple

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.transparent.collectives.operations.log import LIMIT_VARIABLE
from keepstep.transparent.problems import Problem
from keepstep.worker.process.errors.error_origin import at_script_line
from keepstep.worker.process.heap import tracked_objects
from keepstep.worker.tensors.tensor_bytes import host_bytes

SMALL_BYTES = 4 << 10  # flags, counts and sizes, which bulk data must not displace
ALLOWANCE_BYTES = 32 << 20  # once for small results, and once for bulk data

# Bulk tensors that these send are model state, which a replacement receives from a replica.
_MODEL_FILES = tuple(
    os.path.join(os.path.dirname(torch.__file__), part)
    for part in ("distributed/fsdp/", "distributed/tensor/", "distributed/pipelining/", "nn/", "autograd/")
)
_OBJECT_COLLECTIVES = ("_object", "_object_list")  # how their names end
_INDEX_LENGTH_BYTES = 8
_BLOCK_BYTES, _SAMPLE_BYTES = 4 << 20, 16 << 10

Key = tuple[Hashable, int]


class _Target(NamedTuple):
    """The script's storages that receive a bulk result. The weak references keep their identities unique."""

    storages: tuple[StorageWeakRef, ...]

    @classmethod
    def of(cls, outputs: Sequence[torch.Tensor]) -> _Target:
        return cls(tuple(StorageWeakRef(tensor.untyped_storage()) for tensor in outputs if _is_plain(tensor)))

    def is_within(self, storages: set[int]) -> bool:
        return bool(self.storages) and all(storage.cdata in storages for storage in self.storages)


@dataclass(slots=True)
class _Site:
    """A call site in one segment. `omitted` has the targets of the results that were left out."""

    stack: Hashable
    occurrences: int = 0
    location: str = ""
    omitted: set[_Target] = field(default_factory=set)


class ResultRenaming:
    """Gives a checkpoint's results the keys of an edited script, as its warm-up asks for them.

    Args:
        old_line: Returns the line that a frame's call had before the edit, or None if the call is new.

    Attributes:
        unknown: The locations of new collectives.
        overridden: Those of the broadcasts for which this rank had another value than the saved one.
    """

    def __init__(self, old_line: Callable[[FrameType], int | None]) -> None:
        self.unknown: list[str] = []
        self.overridden: list[str] = []
        self._old_line = old_line
        self.begin_segment({})

    def begin_segment(self, loaded: dict[str, memoryview]) -> None:
        """Move the results out of `loaded`. Each returns there under its new key."""
        self._saved, self._loaded = dict(loaded), loaded
        self._occurrences: Counter[Hashable] = Counter()
        loaded.clear()

    def rename(self, key: Key, operation: str, size: int) -> None:
        """Make the result of the caller's collective available under `key`."""
        stack = _call_stack(operation, size, self._old_line) or ()
        self._occurrences[stack] += 1
        if None in stack:
            self.unknown.append(at_script_line("a collective"))
        elif (result := self._saved.get(_digest((stack, self._occurrences[stack])))) is not None:
            self._loaded[_digest(key)] = result

    def renamed(self) -> bytes:
        """Return the results that this segment has asked for, for `WarmupResultCache.load`."""
        return _serialize(self._loaded)


class WarmupResultCache:
    """The results of one segment: recorded on a live rank, and loaded in a warm-up.

    Args:
        limit_bytes: Returns how much host memory the results of new call sites may take.
    """

    def __init__(self, limit_bytes: Callable[[], int]) -> None:
        self.renaming: ResultRenaming | None = None
        self._limit_bytes = limit_bytes
        self._sites: dict[Hashable, _Site] = {}
        self._recorded: dict[Key, torch.Tensor | bytes] = {}
        self._loaded: dict[str, memoryview] = {}
        self._beyond_allowance: dict[Key, _Target] = {}
        self.clear()

    def clear(self) -> None:
        """Start a new segment, on the training thread."""
        self._previous_sites, self._sites = self._sites, {}
        self._recorded, self._loaded, self._beyond_allowance = {}, {}, {}
        self._small_bytes = self._bulk_bytes = self._new_bytes = 0
        self._autograd_position = _autograd_position()
        self.unrecorded: Problem | None = None  # why a collective of this segment has bypassed the cache

    def key(self, operation: str, size: int) -> Key | None:
        """Return the key of the caller's result of `size` bytes, or None if such results are not recorded."""
        if not size or (found := _call_stack(operation, size)) is None:
            return None
        site = self._sites.get(found) or self._sites.setdefault(found, _Site(found))
        site.occurrences += 1
        key = site.stack, site.occurrences
        if self.renaming is not None:
            self.renaming.rename(key, operation, size)
        return key

    def reserve(self, key: Key, size: int, outputs: Sequence[torch.Tensor] = ()) -> bool:
        """Return whether to record the result of `key`, which the script receives in `outputs`."""
        if size <= SMALL_BYTES:
            size = SMALL_BYTES
            if self._small_bytes + size <= ALLOWANCE_BYTES:
                self._small_bytes += size
                return True
        elif self._bulk_bytes + size <= ALLOWANCE_BYTES:
            self._bulk_bytes += size
            return True
        has_trained = _is_in_backward() or _autograd_position() != self._autograd_position
        if has_trained and outputs and outputs[0].is_floating_point():
            return False  # gradients or activations, which a warm-up's own can stand in for
        target = _Target.of(outputs if size > SMALL_BYTES else ())
        if key[0] not in self._previous_sites and self._new_bytes + size <= self._limit_bytes():
            self._new_bytes += size
            self._beyond_allowance[key] = target
            return True
        site = self._sites.setdefault(key[0], _Site(key[0]))
        site.location = site.location or at_script_line("a collective")
        site.omitted.add(target)
        return False

    def is_within_allowance(self, key: Key) -> bool:
        """Return whether a reserved result is among the few that every segment may have."""
        return key not in self._beyond_allowance

    def record(self, key: Key, result: torch.Tensor | bytes) -> None:
        """Keep a reserved result. Nothing may write to a tensor afterwards."""
        if key in self._beyond_allowance and isinstance(result, torch.Tensor):
            result = result.cpu()  # the script needs the GPU's memory
        self._recorded[key] = result

    def lookup(self, key: Key | None) -> memoryview | None:
        """Return the loaded result of `key`, if there is one."""
        return None if key is None else self._loaded.get(_digest(key))

    def serialize(self) -> tuple[bytes, Problem | None]:
        """Return the recorded results, and why a warm-up could not rely on them."""
        if self.unrecorded is not None:
            return b"", self.unrecorded
        incomplete = [site for site in self._sites.copy().values() if site.omitted]
        parameters = _parameter_storages() if incomplete or self._beyond_allowance else set()
        for site in incomplete:
            if not all(target.is_within(parameters) for target in site.omitted):
                return b"", self._problem(site)
        unneeded = {key for key, target in self._beyond_allowance.items() if target.is_within(parameters)}
        parts = {
            _digest(key): memoryview(result if isinstance(result, bytes) else host_bytes(result.cpu()))
            for key, result in self._recorded.copy().items()
            if key not in unneeded
        }
        return _serialize(parts), None

    def _problem(self, site: _Site) -> Problem:
        reason = "a replacement needs its result, but the results of "
        if site.stack in self._previous_sites:
            reason += f"collectives that run in every step exceed {ALLOWANCE_BYTES >> 20} MiB"
            reason += f", or {ALLOWANCE_BYTES // SMALL_BYTES} small results"
            return Problem(site.location, reason, "Load the data on every rank.")
        reason += f"the setup's collectives exceed {(ALLOWANCE_BYTES + self._limit_bytes()) >> 20} MiB"
        return Problem(site.location, reason, f"Load the data on every rank, or raise {LIMIT_VARIABLE}.")

    def load(self, data: bytes) -> None:
        """Start a new segment with the results in `data`, which a record's signature has vouched for."""
        self.clear()
        self._loaded = _deserialize(data)
        if self.renaming is not None:
            self.renaming.begin_segment(self._loaded)


class _FrameKind(NamedTuple):
    """What a function on a collective's call stack says about the result."""

    sends_model_state: bool
    sends_objects: bool
    is_keepsteps: bool


@functools.lru_cache(maxsize=4096)
def _frame_kind(path: str, function: str) -> _FrameKind:
    return _FrameKind(
        sends_model_state=path.startswith(_MODEL_FILES),
        sends_objects=function.endswith(_OBJECT_COLLECTIVES),
        is_keepsteps=origin_of(path) is CodeOrigin.KEEPSTEP,
    )


def _call_stack(
    operation: str, size: int, line_of: Callable[[FrameType], int | None] | None = None
) -> tuple[object, ...] | None:
    """Return the function names and lines that lead to a collective, or None if it sends model state."""
    stack: list[object] = [operation]
    may_be_model_state = size > SMALL_BYTES
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        code = frame.f_code
        kind = _frame_kind(code.co_filename, code.co_name)
        if may_be_model_state:
            if kind.sends_model_state:
                return None
            may_be_model_state = not kind.sends_objects
        if not kind.is_keepsteps:  # those differ in a warm-up
            stack += (code.co_name, frame.f_lineno if line_of is None else line_of(frame))
            if code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
                break
        frame = frame.f_back
    return None if may_be_model_state and _is_in_backward() else tuple(stack)


def _serialize(parts: dict[str, memoryview]) -> bytes:
    if not parts:
        return b""
    index = json.dumps({name: len(part) for name, part in parts.items()}).encode()
    return _compress([memoryview(len(index).to_bytes(_INDEX_LENGTH_BYTES) + index), *parts.values()])


def _deserialize(data: bytes) -> dict[str, memoryview]:
    parts: dict[str, memoryview] = {}
    if not data:
        return parts
    decompressor, buffer = zlib.decompressobj(), bytearray()
    for at in range(0, len(data), _BLOCK_BYTES):
        buffer += decompressor.decompress(memoryview(data)[at : at + _BLOCK_BYTES])
    plain = memoryview(buffer)
    offset = _INDEX_LENGTH_BYTES + int.from_bytes(plain[:_INDEX_LENGTH_BYTES])
    for name, size in json.loads(bytes(plain[_INDEX_LENGTH_BYTES:offset])).items():
        parts[name] = plain[offset : offset + size]
        offset += size
    return parts


def _autograd_position() -> int:
    """Return a number that grows when the calling thread runs a forward pass with gradients enabled."""
    return int(torch._C._autograd._get_sequence_nr())


def _is_in_backward() -> bool:
    """Ask the engine: a GPU's backward thread has neither autograd's frames nor the script's sequence number."""
    return bool(torch._C._current_graph_task_id() >= 0)


def _is_plain(tensor: torch.Tensor) -> bool:
    return type(tensor) in (torch.Tensor, torch.nn.Parameter) and bool(torch._C._has_storage(tensor))


def _parameter_storages() -> set[int]:
    """Return the identities of all parameters' storages. Scripts broadcast them through aliases such as `.data`."""
    parameters = (found for found in tracked_objects() if type(found) is torch.nn.Parameter)
    return {parameter.untyped_storage()._cdata for parameter in parameters if _is_plain(parameter)}


def _compress(parts: Sequence[memoryview]) -> bytes:
    """Return one zlib stream. Compressing a large data set would delay the first step, and save little."""
    level = 1
    if sum(map(len, parts)) > ALLOWANCE_BYTES:
        starts = ((part, at) for part in parts for at in range(0, len(part), _BLOCK_BYTES))
        sample = b"".join(part[at : at + _SAMPLE_BYTES] for part, at in starts)
        level = int(4 * len(zlib.compress(sample, 1)) < len(sample))
    compressor = zlib.compressobj(level)
    return b"".join([*map(compressor.compress, parts), compressor.flush()])


def _digest(key: Key) -> str:
    return hashlib.blake2b(repr(key).encode(), digest_size=12).hexdigest()
