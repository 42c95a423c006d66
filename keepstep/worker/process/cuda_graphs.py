"""Guards that keep Keepstep's GPU work apart from the script's CUDA graphs.

The script may capture a graph at any time between two commit points. So each kind of caller has a rule:

- A hook runs on the script's stream, where its work would enter the graph. It does none if `is_capturing`.
- A query or an allocation in any other thread would invalidate the capture. Such a thread calls `select_gpu` first.
- Work on the whole device, or on the script's stream, conflicts in any case. It runs in `between_captures`.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import threading
import time
from collections.abc import Iterator
from typing import Any

import torch

from keepstep import clock
from keepstep.patching.pytorch import torch_patches
from keepstep.worker.process.devices import has_current_context

MAX_CAPTURE_DELAY_S = 120.0
_CAPTURE_MODE_RELAXED = 2
_POLL_S = 0.02
# PyTorch hands out 32 streams of each priority in turn, so two users of one priority can get the same stream.
# Captures use priority 0, FSDP uses -1, and NCCL's backends use 0 or the highest.
_SIDE_STREAM_PRIORITY = -2

_changed = threading.Condition()  # guards the two sets, and is held while a capture begins
_capture_streams: set[torch.cuda.Stream] = set()  # those on which one has ever begun
_delaying_threads: set[int] = set()  # those in `between_captures`
_has_captured_collective = False
_has_lent_communicator = False


def is_capturing(tensor: torch.Tensor | None = None) -> bool:
    """Return whether the current stream is being captured. Creates no CUDA context.

    With a `tensor`, return whether work on it would be captured, which takes fewer calls.
    """
    uses_gpu = has_current_context() if tensor is None else tensor.is_cuda
    return uses_gpu and torch.cuda.is_current_stream_capturing()


def select_gpu(device: torch.device | int) -> None:
    """Prepare a background thread for CUDA calls. Without a current GPU, it would create a context on GPU 0."""
    torch.cuda.set_device(device)
    tolerate_graph_capture()


def tolerate_graph_capture() -> None:
    """Let this thread's queries and allocations leave the captures of other threads valid.

    It has no effect before CUDA is initialized, so a long-lived thread repeats it. The main thread keeps its mode,
    which reports the script's own mistakes.
    """
    if torch.cuda.is_initialized() and threading.current_thread() is not threading.main_thread():
        _exchange_capture_mode(_CAPTURE_MODE_RELAXED)


@contextlib.contextmanager
def relaxed_capture_mode() -> Iterator[None]:
    """Let the queries and allocations of a block leave this thread's own capture valid."""
    previous = _exchange_capture_mode(_CAPTURE_MODE_RELAXED)
    try:
        yield
    finally:
        _exchange_capture_mode(previous)


def _exchange_capture_mode(mode: int) -> int:
    exchanged = ctypes.c_int(mode)
    with contextlib.suppress(OSError, AttributeError):
        _driver().cuThreadExchangeStreamCaptureMode(ctypes.byref(exchanged))
    return exchanged.value


@functools.cache
def _driver() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)


def side_stream(device: torch.device | int | None = None) -> torch.cuda.Stream:
    """Return a stream for background work, which PyTorch and its libraries will not also use for a capture."""
    return torch.cuda.Stream(device, priority=_SIDE_STREAM_PRIORITY)


@functools.cache
def watch_captures() -> None:
    """Patch `torch.cuda.CUDAGraph` for `between_captures`. CUDA cannot tell whether any stream is capturing."""
    original = torch.cuda.CUDAGraph.capture_begin

    @functools.wraps(original)
    def capture_begin(*args: Any, **kwargs: Any) -> None:
        with _changed:
            # After the deadline, a conflict raises CUDA's own error.
            clock.wait_for(_changed, lambda: not _delaying_threads, MAX_CAPTURE_DELAY_S)
            original(*args, **kwargs)
            _capture_streams.add(torch.cuda.current_stream())

    torch_patches.assign(torch.cuda.CUDAGraph, "capture_begin", capture_begin)


@contextlib.contextmanager
def between_captures(timeout_s: float = 0.0, *, stream: torch.cuda.Stream | None = None) -> Iterator[bool]:
    """Delay new captures until the block ends, and yield whether the running ones have ended within `timeout_s`.

    Several threads may be in such blocks at once. Call `select_gpu` first, and do not nest them.

    Args:
        stream: Is checked too, in case C++ code has begun a capture on it.
    """
    deadline_s = clock.running_s() + timeout_s
    with _changed:
        _delaying_threads.add(threading.get_ident())
        streams = list(_capture_streams) if stream is None else [stream, *_capture_streams]
    try:
        while (is_running := any(map(_is_captured, streams))) and clock.running_s() < deadline_s:
            time.sleep(_POLL_S)
        yield not is_running
    finally:
        with _changed:
            _delaying_threads.remove(threading.get_ident())
            _changed.notify_all()


def _is_captured(stream: torch.cuda.Stream) -> bool:
    try:
        with torch.cuda.stream(stream):
            return torch.cuda.is_current_stream_capturing()
    except RuntimeError:  # the GPU has failed, which the caller's next call reports
        return False


def has_captured() -> bool:
    """Return whether this process has ever begun a capture."""
    return bool(_capture_streams)


def note_captured_collective() -> None:
    """Call if a graph that no abort may destroy holds a collective."""
    global _has_captured_collective
    _has_captured_collective = True


def note_lent_communicator() -> None:
    """Call when a library gets a communicator, whose collectives it may capture unseen."""
    global _has_lent_communicator
    _has_lent_communicator = True


def may_hold_communicators() -> bool:
    """Return whether a graph may use a communicator. NCCL's abort would then wait until that graph is destroyed."""
    return _has_captured_collective or (_has_lent_communicator and has_captured())
