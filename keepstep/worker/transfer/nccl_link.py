"""A temporary two-rank NCCL communicator whose every wait can be cancelled.

It calls the NCCL library that PyTorch has loaded. `ProcessGroupNCCL` is unsuitable here, because it waits for
communicator setup inside C++, where a peer's death cannot interrupt it.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import threading
import time
from collections.abc import Callable

import torch

from keepstep.worker.transfer.errors import TransferError

Wait = Callable[[Callable[[], bool]], None]  # returns when its argument is true, or raises

ABORT_TIMEOUT_S = 10.0
_SUCCESS, _IN_PROGRESS = 0, 7  # ncclResult_t
_UINT8 = 1  # ncclDataType_t
_CONFIG_MAGIC, _CONFIG_VERSION, _UNDEFINED = 0xCAFEBEEF, 21700, -(2**31)


class _UniqueId(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_ubyte * 128),)


class _Config(ctypes.Structure):
    """ncclConfig_t of NCCL 2.17. Later versions use defaults for the fields that they added."""

    _fields_ = (
        ("size", ctypes.c_size_t),
        ("magic", ctypes.c_uint),
        ("version", ctypes.c_uint),
        ("blocking", ctypes.c_int),
        ("cgaClusterSize", ctypes.c_int),
        ("minCTAs", ctypes.c_int),
        ("maxCTAs", ctypes.c_int),
        ("netName", ctypes.c_char_p),
    )


@functools.cache
def _library() -> ctypes.CDLL:
    for name in (None, "libtorch_cuda.so"):  # the order in which PyTorch's own calls are resolved
        with contextlib.suppress(OSError):
            library = ctypes.CDLL(name, mode=os.RTLD_NOLOAD)
            if hasattr(library, "ncclCommInitRankConfig"):
                return library
    raise TransferError("this PyTorch build does not expose NCCL")


def _call(name: str, *arguments: object) -> None:
    result = getattr(_library(), name)(*arguments)
    if result not in (_SUCCESS, _IN_PROGRESS):
        raise TransferError(f"{name} failed with NCCL error {result}")


def unique_id() -> bytes:
    """Return a new identifier for both ranks to pass to `connect`."""
    identifier = _UniqueId()
    _call("ncclGetUniqueId", ctypes.byref(identifier))
    return bytes(identifier)


class NcclLink:
    """One end of the communicator, on the current device. NCCL errors raise TransferError."""

    def __init__(self, rank: int, wait: Wait) -> None:
        self._rank = rank
        self._wait = wait
        self._handle = ctypes.c_void_p()
        self._stream = torch.cuda.Stream(priority=-1)
        self._in_flight: torch.Tensor | None = None  # kept allocated until NCCL is done with it

    def connect(self, identifier: bytes) -> None:
        config = _Config(ctypes.sizeof(_Config), _CONFIG_MAGIC, _CONFIG_VERSION, 0, *[_UNDEFINED] * 3)
        shared = _UniqueId.from_buffer_copy(identifier)
        _call(
            "ncclCommInitRankConfig", ctypes.byref(self._handle), 2, shared, self._rank, ctypes.byref(config)
        )
        self._wait(self._is_ready)

    def send(self, data: torch.Tensor) -> None:
        """Send a contiguous tensor, and return when it may be overwritten."""
        self._run("ncclSend", data)

    def receive(self, data: torch.Tensor) -> None:
        """Fill a contiguous tensor. Verify it afterwards: a peer that aborts can leave anything in it."""
        self._run("ncclRecv", data)

    def _run(self, name: str, data: torch.Tensor) -> None:
        self._in_flight = data
        self._stream.wait_stream(torch.cuda.current_stream())
        address, stream = ctypes.c_void_p(data.data_ptr()), ctypes.c_void_p(self._stream.cuda_stream)
        _call(name, address, ctypes.c_size_t(data.nbytes), _UINT8, 1 - self._rank, self._handle, stream)
        # A nonblocking call has queued its kernel only when the communicator is ready again.
        self._wait(lambda: self._is_ready() and self._stream.query())
        self._in_flight = None

    def _is_ready(self) -> bool:
        state = ctypes.c_int()
        _call("ncclCommGetAsyncError", self._handle, ctypes.byref(state))
        if state.value not in (_SUCCESS, _IN_PROGRESS):
            raise TransferError(f"NCCL error {state.value}")
        return state.value == _SUCCESS

    def close(self) -> None:
        """Abort the communicator. Raises TransferError if its kernel still runs after ABORT_TIMEOUT_S."""
        if self._handle:
            thread = threading.Thread(target=self._abort, name="keepstep-transfer-abort", daemon=True)
            thread.start()
            thread.join(ABORT_TIMEOUT_S)
            if self._in_flight is not None and not self._stream.query():
                raise TransferError(f"an NCCL transfer still runs {ABORT_TIMEOUT_S:.0f} s after its abort")

    def _abort(self) -> None:
        with contextlib.suppress(RuntimeError):  # the training thread sees a CUDA error too
            torch.cuda.set_device(self._stream.device)
            _library().ncclCommAbort(self._handle)
            while self._in_flight is not None and not self._stream.query():
                time.sleep(0.01)
