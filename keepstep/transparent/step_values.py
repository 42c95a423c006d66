"""Records a step segment's batches and losses in shared memory, where a successor that repeats it finds them.

`core/repeated_step.py` compares the two attempts. A GPU copies each loss into a pinned slot that holds NaN until then.
So any thread can tell which losses have arrived, without a call to CUDA.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import math
import os
import sys
import threading
import traceback
from array import array
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from types import FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data.dataloader import _BaseDataLoaderIter

from keepstep.core.repeated_step import (
    GRADIENT_SUMS,
    MAX_VALUES,
    SiteValue,
    StepComparison,
    StepValues,
    compare_attempts,
)
from keepstep.patching.patches import Patches
from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.loaders import checksums, scope
from keepstep.transparent.tensors.optim import traits
from keepstep.wire.memory.step_values import pack_step_values, unpack_step_values
from keepstep.worker.process.uncompiled import never_compile
from keepstep.worker.session.watchers.nan_watch import readable_values
from keepstep.worker.tensors.buffers import memory_of
from keepstep.worker.tensors.tensors import local_part

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

_SITE_FRAMES = 8  # enough to get from PyTorch through a library's wrappers to the loop
_OPAQUE = (Tensor, type, ModuleType, FunctionType, MethodType, set, frozenset)  # not searched for arrays
_MAX_ARRAYS = 8  # of a batch
_MIN_VECTOR_ITEMS = 256
_LOCK_TIMEOUT_S = 0.1
_FETCH_TIMEOUT_S = 5.0
_EMPTY_SLOTS = array("f", [math.nan] * MAX_VALUES).tobytes()


@dataclass(slots=True, kw_only=True)
class _Attempt:
    """This process's attempt at the step segment that follows the commit of `lineage`."""

    lineage: str
    values: StepValues
    is_repeated: bool
    first: StepValues | None = None  # the predecessor's
    on_gpu: list[int] = field(default_factory=list)  # the indices of the losses that arrive in slots
    is_recording: bool = True
    is_sealed: bool = False  # nothing more is written to shared memory


class StepRecorder:
    """A rank's recorder. It never raises. Only `publish` and `seal` are for other threads than the training thread.

    Attributes:
        has_graphed_backward: A CUDA graph holds a backward pass. Its replays call no `backward()`, so the calls of
            two attempts may belong to different batches.
        ended: The values of the segment that `end_segment` has just ended. They are empty if it has none.
    """

    def __init__(self) -> None:
        self.has_graphed_backward = False
        self.ended = StepValues()
        self._session: Session | None = None
        self._attempt: _Attempt | None = None
        self._trainer = (0, 0)  # the process and the thread
        self._slots: tuple[Tensor, ...] = ()
        self._slot_bytes = memoryview(bytearray(_EMPTY_SLOTS))
        self._recent_loss = 0.0
        self._min_loss_scale = 0.0
        self._comparison: StepComparison | None = None
        self._writing = threading.Lock()
        self._has_warned = False

    def begin_segment(self, session: Session, *, is_repeated: bool = False) -> None:
        """Start recording. The last commit point must have waited for the GPU, so that no slot is still written."""
        self._session = session
        with self._tolerating_errors():
            attempt = self._begin(session.machine.lineage.digest, is_repeated=is_repeated)
            # A successor must not take the result of a doubtful loader for the lost rank's.
            attempt.is_sealed = bool(session.inexact.other_batches)
            assert session.rank is not None
            if is_repeated and (
                data := session.link.fetch(
                    "values", session.rank, lineage=attempt.lineage, timeout_s=_FETCH_TIMEOUT_S
                ).data
            ):
                attempt.first = unpack_step_values(data)
                # After another failure, the first attempt still counts: two successors could agree on a wrong result.
                attempt.is_sealed = True
                session.segment.write_step_values(attempt.lineage, data)

    def begin_drilled_segment(self) -> None:
        """Like `begin_segment`, but in a drill, which has no successor. The values are only kept for `ended`."""
        self._begin("", is_repeated=False).is_sealed = True

    def _begin(self, lineage: str, *, is_repeated: bool) -> _Attempt:
        self.discard()
        self._trainer = (os.getpid(), threading.get_ident())
        self._slot_bytes[:] = _EMPTY_SLOTS
        values = StepValues(loss_scale=max(self._recent_loss, self._min_loss_scale))
        self._attempt = _Attempt(lineage=lineage, values=values, is_repeated=is_repeated)
        return self._attempt

    def discard(self) -> None:
        """Neither record nor compare the rest of this segment."""
        self.ended = StepValues()
        if self._attempt is not None:
            self._attempt.is_sealed = True
        self._attempt = None

    def add_batch(self, batch: object, *, is_ordered: bool = True) -> None:
        """Call when a loader hands a batch to the script. Without `is_ordered`, timing has chosen it."""
        if (attempt := self._recording()) is None:
            return
        if not is_ordered:
            self.discard()
            return
        with self._tolerating_errors(), torch._C.DisableTorchFunction():
            if len(attempt.values.batches) == MAX_VALUES:
                self._truncate(attempt)
            elif (checksum := data_checksum(batch)) is not None:
                attempt.values.batches.append(SiteValue(_call_site(), checksum))
                self.publish()

    def add_loss(self, loss: Tensor | float) -> None:
        """Call with the root of a backward pass: a number, or outside a capture a float32 scalar on a GPU."""
        if (attempt := self._recording()) is None or self.has_graphed_backward:
            return
        with self._tolerating_errors():
            losses = attempt.values.losses
            if len(losses) == MAX_VALUES:
                self._truncate(attempt)
                return
            if isinstance(loss, Tensor):
                if not self._slots:
                    pinned = torch.empty(MAX_VALUES, dtype=torch.float32, device="cpu", pin_memory=True)
                    self._slot_bytes = memory_of(pinned.fill_(math.nan))
                    self._slots = pinned.unbind()
                self._slots[len(losses)].copy_(loss, non_blocking=True)
                attempt.on_gpu.append(len(losses))
            losses.append(SiteValue(_call_site(), math.nan if isinstance(loss, Tensor) else loss))
            self.publish()

    def publish(self) -> None:
        """Write the values that have reached the host to shared memory."""
        attempt = self._attempt
        # An early abort may have stopped the training thread for good while it held the lock.
        if attempt is None or attempt.is_sealed or not self._writing.acquire(timeout=_LOCK_TIMEOUT_S):
            return
        try:
            with self._tolerating_errors():
                values = self._arrived(attempt)
                # The slots were valid if the attempt is still unsealed after they have been read.
                if not attempt.is_sealed and (values.batches or values.losses or values.gradients):
                    assert self._session is not None
                    self._session.segment.write_step_values(attempt.lineage, pack_step_values(values))
        finally:
            self._writing.release()

    def seal(self) -> None:
        """Publish for the last time. Call before any rank may abort NCCL, which makes later losses garbage."""
        if (attempt := self._attempt) is not None:
            self.publish()
            attempt.is_sealed = True

    def end_segment(self, optimizer: Optimizer, *, has_samples: bool = False) -> None:
        """Publish or compare the complete segment. Call at its commit point, once the GPU is idle.

        With `has_samples`, it has sampled from an inference engine, which no other attempt would repeat.
        """
        if (attempt := self._recording()) is None:
            return
        attempt.is_recording = False
        self.publish()
        with self._tolerating_errors():
            values = self._arrived(attempt)
            if not has_samples:
                self.ended = values
            self._follow_loss_scale([loss for _, loss in values.losses if math.isfinite(loss)])
            if attempt.is_repeated and has_samples:
                self._comparison = StepComparison(has_new_samples=True)
            elif attempt.first is not None:
                if attempt.first.gradients:
                    values.gradients = _gradient_sums(optimizer)
                self._comparison = compare_attempts(attempt.first, values)

    def leave_gradients(self, optimizer: Optimizer) -> None:
        """Publish samples of the gradients too. Call after `end_segment`. It waits for the GPU."""
        if (attempt := self._attempt) is not None:
            with self._tolerating_errors():
                attempt.values.gradients = _gradient_sums(optimizer)
            self.publish()

    @property
    def comparison(self) -> StepComparison | None:
        """The result of the segment that has just ended, if that was a repetition."""
        return None if self._attempt is None or self._attempt.first is None else self._comparison

    def take_comparison(self) -> StepComparison | None:
        """Return the result of the repeated segment, once."""
        comparison = self._comparison
        self._comparison = None
        return comparison

    def _recording(self) -> _Attempt | None:
        """Return the attempt that the caller adds to. The calls of other threads and forked children have no order."""
        attempt = self._attempt
        is_open = attempt is not None and attempt.is_recording
        return attempt if is_open and self._trainer == (os.getpid(), threading.get_ident()) else None

    def _truncate(self, attempt: _Attempt) -> None:
        if not attempt.values.is_truncated:
            attempt.values.is_truncated = True
            self.publish()

    def _arrived(self, attempt: _Attempt) -> StepValues:
        """Return a copy of the attempt's values, with the current contents of the slots."""
        slots = self._slot_bytes.cast("f")
        losses = [
            SiteValue(entry.site, slots[index]) if index in attempt.on_gpu else entry
            for index, entry in enumerate(attempt.values.losses)
        ]
        return replace(attempt.values, batches=attempt.values.batches.copy(), losses=losses)

    def _follow_loss_scale(self, losses: list[float]) -> None:
        """Estimate the size of the terms of a loss. Their rounding errors remain if the loss is near zero."""
        if not losses:
            return
        size = sum(map(abs, losses)) / len(losses)
        self._recent_loss = 0.9 * (self._recent_loss or size) + 0.1 * size
        # A loss scaler multiplies all losses, so no constant can tell when one has converged to zero.
        self._min_loss_scale = self._min_loss_scale or size / 100
        if min(losses) < 0:  # its terms may always cancel, as normalized advantages do
            self._min_loss_scale = max(self._min_loss_scale, 1.0)

    @contextlib.contextmanager
    def _tolerating_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception:  # the comparison may fail; training must not
            self.discard()  # after a gap, values would be paired with the wrong ones
            if self._session is not None and not self._has_warned:
                self._has_warned = True
                self._session.log_exception("this step cannot be compared with a repetition:")


def _call_site() -> int:
    """Return a hash of the innermost callers' lines. What has started the script differs between processes."""
    lines = []
    for frame, line in islice(traceback.walk_stack(sys._getframe(2)), _SITE_FRAMES):
        lines.append(line or 0)
        if frame.f_code.co_name == "<module>":
            break
    return hash(tuple(lines)) & 0xFFFF_FFFF


def data_checksum(batch: object) -> int | None:
    """Return a checksum of samples of a batch's largest arrays in host memory, or None if it has none.

    Times, paths and process ids differ between attempts. So strings and numbers do not count, and neither do the
    arrays that they are collated into, which have one value per example.
    """
    arrays = []
    waiting: deque[Any] = deque([batch])
    for _ in range(checksums.MAX_VALUES):
        if not waiting:
            break
        value = waiting.popleft()
        if checksums.is_array(value):
            if getattr(value.dtype, "kind", "f") in "biufc":  # numpy also has arrays of strings and dates
                arrays.append(value)
        elif type(value) in (list, tuple):
            waiting.extend(value[: checksums.MAX_WIDTH])
        elif issubclass(type(value), dict):
            waiting.extend(islice(dict.values(value), checksums.MAX_WIDTH))
        elif not issubclass(type(value), _OPAQUE):
            # This finds attributes, also in slots, without running any of the object's code.
            waiting.extend(gc.get_referents(value)[: checksums.MAX_WIDTH])
    data = [found for found in arrays if math.prod(found.shape[1:]) > 1]
    # Packed sequences have one dimension.
    data = data or [found for found in arrays if math.prod(found.shape) >= _MIN_VECTOR_ITEMS]
    data.sort(key=lambda found: -math.prod(found.shape))
    return sum(checksums.batch_checksum(found) or 0 for found in data[:_MAX_ARRAYS]) if data else None


def _gradient_sums(optimizer: Optimizer) -> list[float]:
    """Return the sum of evenly spaced samples of this rank's gradients, or nothing if none can be read."""
    sums = torch.zeros(GRADIENT_SUMS, dtype=torch.float32, device="cpu")
    for gradient in traits.gradients_of(traits.grouped_parameters(optimizer)):
        if not gradient.is_sparse and readable_values(gradient) is not None:
            local = local_part(gradient)
            # An odd stride does not stay in one column of the usual matrices.
            stride = math.ceil(local.numel() / GRADIENT_SUMS) | 1
            samples = local.take(torch.arange(0, local.numel(), stride, device=local.device))
            sums[: len(samples)] += samples.cpu().real
    return sums.tolist() if sums.any() else []


recorder = StepRecorder()
_patches = Patches()


def install() -> None:
    """Pass the batches of DataLoaders and of prefetching loaders to `recorder`."""
    original: Callable[[Any], Any] = _BaseDataLoaderIter.__next__

    @functools.wraps(original)
    def next_batch(self: Any) -> Any:
        batch = original(self)
        if not torch.compiler.is_dynamo_compiling():
            recorder.add_batch(batch, is_ordered=getattr(self, "_in_order", True))
        return batch

    never_compile(StepRecorder.add_batch)
    scope.on_batch = recorder.add_batch
    _patches.assign(_BaseDataLoaderIter, "__next__", next_batch)
    torch_patches.on_remove(uninstall)


def uninstall() -> None:
    """Give DataLoaders their own `__next__` back."""
    _patches.remove()
