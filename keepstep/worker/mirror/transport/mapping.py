"""A writer's mapping of the mirror that the agent of its own node holds (`keepstep.wire.memory.mirror_memory`)."""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Callable, Iterable

import torch

from keepstep.wire.memory import mirror_memory
from keepstep.wire.memory.mirror_memory import WINDOW_BYTES, RequestFile
from keepstep.wire.mirrors import MirrorExtent, MirrorFile
from keepstep.worker.process.counters import COUNTERS
from keepstep.worker.process.cuda_graphs import tolerate_graph_capture
from keepstep.worker.tensors.buffers import address_of

_CUDA_HOST_REGISTER_PORTABLE = 1

# PyTorch loads the CUDA runtime globally. Its own bindings are not used, because unpinning a large mirror can
# outlast the interpreter, and a daemon thread that returns from them then aborts the process.
_runtime = ctypes.CDLL(None)
_descriptors: set[int] = set()
_never_unmapped: list[memoryview] = []


def _close_in_child() -> None:
    """Keep a data loader's workers from holding the memory after the agent and the rank have let it go."""
    while _descriptors:
        os.close(_descriptors.pop())


os.register_at_fork(after_in_child=_close_in_child)


class MirrorMapping:
    """Maps and pins the mirror's windows on first use. Thread-safe. Raises OSError if the file cannot be opened.

    Attributes:
        has_unfinished_copy: Set this if a GPU may still write here. The memory then stays pinned for good.
    """

    def __init__(
        self, file: MirrorFile, warn: Callable[[str], None], request_file: RequestFile | None
    ) -> None:
        self.has_unfinished_copy = False
        self._warn = warn
        self._lock = threading.Lock()
        self._windows: dict[int, memoryview] = {}
        self._pinned: dict[int, torch.device] = {}  # by window
        self._can_pin = True
        self._allocated_bytes = 0
        self._descriptor = mirror_memory.open_file(file, request_file)
        _descriptors.add(self._descriptor)

    def view(self, extent: MirrorExtent) -> memoryview:
        """Return an extent's memory. Raises OSError."""
        index, start = divmod(extent.offset, WINDOW_BYTES)
        with self._lock:
            # A page fault could report a lack of memory only with SIGBUS. Allocating here, and not in the
            # agent, puts the pages on the rank's NUMA node.
            if (new_bytes := extent.offset + extent.size_bytes - self._allocated_bytes) > 0:
                os.posix_fallocate(self._descriptor, self._allocated_bytes, new_bytes)
                self._allocated_bytes += new_bytes
            if index not in self._windows:
                self._windows[index] = mirror_memory.map_window(self._descriptor, index)
            return self._windows[index][start : start + extent.size_bytes]

    def pin(self, extents: Iterable[MirrorExtent], device: torch.device) -> bool:
        """Return whether the thread's current GPU can write to the extents directly. Call `view` first."""
        indices = {extent.offset // WINDOW_BYTES for extent in extents}
        with self._lock:
            for index in indices.difference(self._pinned):
                if not self._can_pin:
                    return False
                try:
                    _register(self._windows[index])
                except OSError as error:
                    self._can_pin = False
                    COUNTERS.pin_error = str(error)
                    self._warn(f"the mirror's memory cannot be pinned, which costs an extra copy: {error}")
                    return False
                self._pinned[index] = device
                COUNTERS.pinned_bytes += WINDOW_BYTES
        return True

    def was_freed(self) -> bool:
        """Return whether the agent seems to have deleted the mirror. Pinned pages outlast that until `close`."""
        return self._allocated_bytes > 0 and os.fstat(self._descriptor).st_blocks == 0

    def close(self) -> None:
        """Release the memory. Call once, after the last write. May block."""
        _descriptors.discard(self._descriptor)
        os.close(self._descriptor)
        if self._pinned:
            tolerate_graph_capture()
        for index, device in self._pinned.items():
            is_exiting = not threading.main_thread().is_alive()  # the CUDA runtime is about to be unloaded
            if is_exiting or self.has_unfinished_copy or not _unregister(self._windows[index], device):
                _never_unmapped.append(self._windows[index])
        self._windows.clear()


def _register(window: memoryview) -> None:
    if not hasattr(_runtime, "cudaHostRegister"):
        raise OSError("this build of PyTorch does not expose the CUDA runtime")
    address = ctypes.c_void_p(address_of(window))
    if code := _runtime.cudaHostRegister(address, ctypes.c_size_t(len(window)), _CUDA_HOST_REGISTER_PORTABLE):
        _runtime.cudaGetLastError()  # or PyTorch would raise the error at a later call
        raise OSError(f"cudaHostRegister returned error {code}; check the limit on locked memory (ulimit -l)")


def _unregister(window: memoryview, device: torch.device) -> bool:
    # A thread that has not selected a GPU would create a context on GPU 0.
    if _runtime.cudaSetDevice(device.index):
        return False
    return not _runtime.cudaHostUnregister(ctypes.c_void_p(address_of(window)))
