"""The replay log: results of setup collectives, replayed to a replacement while it warms up alone.

A replacement could not otherwise know a run id from broadcast_object_list, a pipeline's shapes or a dataset
mean. Each rank logs the outputs of its setup collectives, and its replacement gets them in the same order.
Float tensors that do not fit are treated as state: the state transfer restores them, or a warning is logged.

In the first steps, only data from a single other rank is logged, such as the shapes that pipeline stages
exchange, or an object from rank 0. Faked reductions and gathers are good enough for a warm-up.
"""

from __future__ import annotations

import functools
import inspect
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Container, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed.distributed_c10d as c10d

from keepstep.errors import UsageError, WireError
from keepstep.patching.pytorch import torch_patches
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.tensors import storage_key

MAX_FLOATS_BYTES = 64 << 10  # of one tensor; a larger one is state
MAX_ALL_FLOATS_BYTES = 4 << 20  # in total, smallest first: biases that the script broadcasts are state too
MAX_PLAIN_BYTES = 128 << 20
MAX_LOG_BYTES = 8 << 20  # compressed: it must fit, as base64, into one message
_RECEIVES = frozenset({"recv", "recv_anysource"})
_FROM_ONE_RANK = frozenset({"broadcast", "scatter"})
_OBJECT_COLLECTIVES, MAX_FRAMES = frozenset({"broadcast_object_list", "scatter_object_list"}), 20
_OBJECT_DTYPES = frozenset({torch.uint8, torch.int64})  # DDP broadcasts its bucket order as int32
_IN_STEPS = "in steps: "

TOO_LARGE = (
    "the objects and integers that the ranks exchanged before run.steps() take {found:.0f} "
    "MiB{packed}, but the replay log holds at most {limit} MiB. Let every rank read or compute large "
    "data itself."
)
NOT_KEPT = (
    "a tensor of {size} bytes that the ranks exchanged before run.steps() ({name}) is not protected, "
    "so a replacement will not have it. Make it a buffer of the protected model, or let every rank "
    "compute it itself."
)

LogEntry = list[torch.Tensor]  # the outputs of one collective; an omitted output is an empty tensor


class _FloatOutput(NamedTuple):
    """A float output of a setup collective, and its place in the log."""

    tensor: weakref.ref[torch.Tensor]
    size_bytes: int
    collective: str
    entry: LogEntry
    position: int


def _is_float(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _in_object_collective() -> bool:
    """Return whether the caller is an object collective. Dtypes cannot tell: BatchNorm's counters are
    integers too.
    """
    frame = inspect.currentframe()
    for _ in range(MAX_FRAMES):
        if frame is None:
            return False
        if frame.f_code.co_name in _OBJECT_COLLECTIVES:
            return True
        frame = frame.f_back
    return False


def with_aliased_outputs(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return a collective's arguments, with its float outputs replaced by new tensors on the same memory.

    `ReplayLog.end_setup` warns about outputs that are still alive. A backend's thread drops its references
    some time after the collective has completed, so it must not hold the tensor objects that the log watches.
    """
    return (_aliased(arguments[0]), *arguments[1:]) if arguments else arguments


def _aliased(value: Any) -> Any:
    if isinstance(value, list):
        return [_aliased(item) for item in value]
    if type(value) is torch.Tensor and value.layout is torch.strided and _is_float(value):
        return value.detach()
    return value


class ReplayLog:
    """Collective outputs by group and operation: recorded on a live rank, and replayed in a warm-up."""

    def __init__(self) -> None:
        self._entries: dict[str, deque[LogEntry]] = {}
        self._bytes = 0  # excluding floats
        self._setup_floats: list[_FloatOutput] = []
        self.replayed: deque[LogEntry] = deque(maxlen=2)
        self.groups: list[str] = []  # keys of the rank's groups, in creation order
        self.parameters = ""  # digest of the parameter names
        self.state_layout = b""  # of the rank's state, if the job saves checkpoints
        self.files = b""  # describes those that its setup has created
        self.setup_over = False
        self.whole = False  # whether the log includes the first steps
        self.fetch_whole: Callable[[], ReplayLog] | None = None  # blocks until the rank has run those steps

    def _is_logged(self, name: str, outputs: Sequence[torch.Tensor]) -> bool:
        """Return whether the collective is logged. Recording and replay must agree, or entries would be
        misaligned.
        """
        if not self.setup_over:
            return bool(outputs)
        if name in _FROM_ONE_RANK:
            return _OBJECT_DTYPES.issuperset(tensor.dtype for tensor in outputs) and _in_object_collective()
        return name in _RECEIVES and not all(map(_is_float, outputs))

    def _key(self, group_key: str, name: str) -> str:
        return f"{_IN_STEPS if self.setup_over else ''}{group_key}/{name}"

    # ---- a live rank ----------------------------------------------------------------------------

    def begin(self, group_key: str, name: str, outputs: Sequence[torch.Tensor]) -> LogEntry | None:
        """Reserve an entry for `keep` when a collective starts, since asynchronous ones may complete out of
        order.
        """
        if not self._is_logged(name, outputs):
            return None
        entry: LogEntry = []
        self._entries.setdefault(self._key(group_key, name), deque()).append(entry)
        return entry

    def keep(self, entry: LogEntry, name: str, outputs: Sequence[torch.Tensor]) -> None:
        """Store the outputs of a completed collective in its entry."""
        for tensor in outputs:
            size = tensor.numel() * tensor.element_size()
            if _is_float(tensor):
                left_out = self.setup_over or size > MAX_FLOATS_BYTES
                if not self.setup_over:
                    self._setup_floats.append(
                        _FloatOutput(weakref.ref(tensor), size, name, entry, len(entry))
                    )
            else:
                self._bytes += size
                left_out = self._bytes > MAX_PLAIN_BYTES
            entry.append(torch.empty(0) if left_out else tensor.detach().cpu().clone())

    def end_setup(self, state: Container[Any]) -> list[str]:
        """End the setup phase, and return a warning for each tensor that a replacement will lack.

        `state` holds the storage keys of all protected tensors.
        """
        self.setup_over = True
        warnings = []
        total_bytes = 0
        for output in sorted(self._setup_floats, key=lambda output: output.size_bytes):
            total_bytes += output.size_bytes
            if output.size_bytes <= MAX_FLOATS_BYTES and total_bytes <= MAX_ALL_FLOATS_BYTES:
                continue
            output.entry[output.position] = torch.empty(0)
            # A tensor that has been freed was a temporary, which the steps cannot read.
            tensor = output.tensor()
            if tensor is not None and storage_key(tensor) not in state:
                warnings.append(NOT_KEPT.format(size=output.size_bytes, name=output.collective))
        self._setup_floats.clear()
        return warnings

    def to_bytes(self) -> bytes:
        """Serialize the log for the agent. Raises UsageError if it is too large."""
        limit = MAX_LOG_BYTES >> 20
        if self._bytes > MAX_PLAIN_BYTES:
            raise UsageError(TOO_LARGE.format(found=self._bytes / (1 << 20), packed="", limit=limit))
        entries = {key: list(kept) for key, kept in self._entries.items()}
        own = {"groups": self.groups, "parameters": self.parameters, "whole": self.whole, "files": self.files}
        data = zlib.compress(
            serialization.to_bytes({**own, "outline": self.state_layout, "entries": entries}), 1
        )
        if len(data) > MAX_LOG_BYTES:
            raise UsageError(
                TOO_LARGE.format(found=len(data) / (1 << 20), packed=" when compressed", limit=limit)
            )
        return data

    # ---- a replacement --------------------------------------------------------------------------

    @classmethod
    def from_bytes(cls, data: bytes) -> ReplayLog:
        """Deserialize the result of `to_bytes`. Raises WireError."""
        replay_log = cls()
        reader = zlib.decompressobj()
        try:
            plain = reader.decompress(data, 2 * MAX_PLAIN_BYTES)
        except zlib.error as error:
            raise WireError(f"cannot decompress the replay log: {error}") from None
        content = serialization.from_bytes(plain)
        replay_log.groups, replay_log.parameters = content["groups"], content["parameters"]
        replay_log.whole, replay_log.state_layout = content["whole"], content["outline"]
        replay_log.files = content["files"]
        replay_log._entries = {key: deque(kept) for key, kept in content["entries"].items()}
        return replay_log

    def replay(self, group_key: str, name: str, outputs: Sequence[torch.Tensor]) -> bool:
        """Fill `outputs` from the log. Return False if the caller must fake them instead.

        Entries from the first steps are replayed cyclically, because a migration target warms up for more
        steps.
        """
        if not self._is_logged(name, outputs):
            return False
        if self.setup_over and not self.whole and self.fetch_whole is not None:
            newer, self.whole = self.fetch_whole()._entries, True
            self._entries.update({key: kept for key, kept in newer.items() if key.startswith(_IN_STEPS)})
        waiting = self._entries.get(self._key(group_key, name))
        if not waiting:
            return False
        entry = waiting.popleft()
        self.replayed.append(entry)
        if self.setup_over:
            waiting.append(entry)
        if [(kept.numel(), kept.dtype) for kept in entry] != [(one.numel(), one.dtype) for one in outputs]:
            return False
        with torch.no_grad():
            for output, kept in zip(outputs, entry, strict=True):
                output.copy_(kept.view(output.shape))
        return True


def patch_broadcast_object_list(setup_log: Callable[[], ReplayLog | None]) -> None:
    """Patch `dist.broadcast_object_list` to replay the logged objects on the source rank too.

    Its replacement may have drawn a different seed, while the other ranks still use the original. `setup_log`
    returns the log being replayed, or None.
    """
    original = c10d.broadcast_object_list
    if getattr(original, "_keepstep", False):
        return

    @functools.wraps(original)
    def broadcast_object_list(object_list: list[Any], *arguments: Any, **options: Any) -> None:
        original(object_list, *arguments, **options)
        replay_log = setup_log()
        if replay_log is None or [len(entry) for entry in replay_log.replayed] != [1, 1]:
            return
        (sizes,), (whole,) = replay_log.replayed
        if sizes.numel() == len(object_list) and int(sizes.sum()) == whole.numel():
            parts = whole.split(sizes.tolist())
            object_list[:] = [c10d._tensor_to_object(part, part.numel(), None) for part in parts]

    broadcast_object_list._keepstep = True  # type: ignore[attr-defined]
    torch_patches.assign_everywhere(original, broadcast_object_list)
