"""Fault switches and counters of the stub. They apply to the calling process only, except for `break_gpu`."""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import os
import signal
import time
from collections.abc import Iterator

import torch

from tests.cuda.stub.peer_faults import SWITCH

ECC_ERROR, ILLEGAL_ADDRESS, DEVICE_ASSERT = 214, 700, 710  # cudaError_t
NVLINK_ERROR, CONTAINED, LAUNCH_FAILURE = 220, 226, 719
NCCL_SYSTEM_ERROR, NCCL_REMOTE_ERROR = 2, 6  # ncclResult_t

GARBAGE = 0x5A  # each byte that an aborted operation leaves behind, or passes to its peers

library = ctypes.CDLL(None)


def nccl_library() -> ctypes.CDLL:
    """Return the NCCL that PyTorch has loaded. As with the real one, `library` does not have its functions."""
    return ctypes.CDLL("libnccl.so.2")


def variable(name: str) -> ctypes.c_int64:
    """Return a switch or counter that stub.h declares."""
    return ctypes.c_int64.in_dll(library, f"stub_{name}")


def configure(
    *, collective_ms: int = 0, copy_ms: int = 0, spin: bool = False, abort_waits: bool = True
) -> None:
    """Set all timing switches; without arguments, reset them.

    Args:
        collective_ms: Latency of each NCCL operation.
        copy_ms: Latency of each copy between host and device. Exposes missing synchronization.
        spin: Busy-wait in synchronizations, as CUDA does by default. Off to save CPU time.
        abort_waits: An abort returns only when the communicator's operations have left their streams, as in
            NCCL. It then blocks behind a stuck kernel or behind a blocked operation of another communicator.
    """
    variable("collective_ms").value = collective_ms
    variable("copy_ms").value = copy_ms
    variable("spin").value = spin
    variable("abort_waits").value = abort_waits


def inject_cuda_error(code: int = ECC_ERROR) -> None:
    """Make all further device work fail until the process exits."""
    variable("cuda_error").value = code


def inject_cuda_error_in_collective(code: int = ECC_ERROR) -> None:
    """Like `inject_cuda_error`, but while the next NCCL operation runs. Use it with `collective_ms`."""
    variable("collective_cuda_error").value = code


def inject_cuda_error_later(kernels: int) -> None:
    """Like `inject_cuda_error`, but after that many more kernels, which may be Keepstep's own."""
    variable("failing_kernel").value = variable("kernels").value + kernels + 1


def break_gpu() -> None:
    """Like `inject_cuda_error`, but also for later processes of this job and node that use the current GPU."""
    library.stub_break_device()
    inject_cuda_error()


def kill_in_next_transfer() -> None:
    """Kill this process once it exchanges data with a peer on its node. That transfer lasts until the death."""
    assert os.environ.get(SWITCH), f"needs {SWITCH}"
    variable("transfer_signal").value = signal.SIGKILL


def prolong_transfers(duration_s: float) -> None:
    """Set how long this process's later transfers last, for all their ranks. 0 restores the default."""
    assert os.environ.get(SWITCH), f"needs {SWITCH}"
    variable("transfer_ms").value = int(1000 * duration_s)


def wait_for_transfer(limit_s: float = 60.0) -> None:
    """Return once this process exchanges data with a peer on its node. Use it after `prolong_transfers`."""
    deadline_s = time.monotonic() + limit_s
    while not library.stub_is_transferring():
        assert time.monotonic() < deadline_s, "no transfer has begun"
        time.sleep(0.001)


def lose_next_collective() -> None:
    """Make the next NCCL operation stand still, without an error, until its communicator is aborted."""
    variable("lose_operation").value = 1


def inject_nccl_error(code: int = NCCL_REMOTE_ERROR) -> None:
    """Put all existing communicators into an asynchronous error state. New communicators work."""
    nccl_library().stub_fail_communicators(code)


def launch_stuck_kernel() -> None:
    """Queue a kernel that never finishes on the current stream. An NCCL abort does not end it."""
    library.stub_launch_stuck_kernel(_current_stream())


def launch_slow_kernel(duration_s: float) -> None:
    """Queue a kernel of this duration on the current stream."""
    library.stub_launch_slow_kernel(_current_stream(), int(1000 * duration_s))


def fill_launch_queue(*, holding_gil: bool) -> None:
    """Launch one empty kernel more than the current stream's queue holds, which blocks while the stream does.

    The launchers of Inductor and flash-attn hold the GIL, and those of ATen and Triton do not.
    """
    (ctypes.PyDLL(None) if holding_gil else library).stub_fill_launch_queue(_current_stream())


def _current_stream() -> ctypes.c_void_p:
    return ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)


def gpus_with_context() -> list[int]:
    """Return the GPUs on which this process has a context, numbered as without CUDA_VISIBLE_DEVICES."""
    mask = variable("contexts").value
    return [index for index in range(mask.bit_length()) if mask >> index & 1]


@dataclasses.dataclass
class Counters:
    """What a block of code did. Waits and synchronizations count on the main and autograd threads only.

    Attributes:
        host_waits: Waits for unfinished device work, by blocking or by polling. Set `collective_ms` so that
            collectives are still unfinished when the host waits for them.
        synchronizations: Stream, event and device synchronizations, whether or not they had to wait.
        host_copies: Device-to-host copies, including `.item()`.
        host_copy_bytes: Their total size.
        kernels: Operators and copies within a device, on any thread.
        nccl_operations: Collectives, sends and receives.
        captured: Kernels, copies, NCCL launches and events that went into a CUDA graph.
        device_bytes: Net growth of device memory.
        pinned_bytes: Net growth of pinned host memory.
    """

    host_waits: int = 0
    synchronizations: int = 0
    host_copies: int = 0
    host_copy_bytes: int = 0
    kernels: int = 0
    nccl_operations: int = 0
    captured: int = 0
    device_bytes: int = 0
    pinned_bytes: int = 0


def totals() -> dict[str, int]:
    """Return all counters since the process started."""
    return {field.name: variable(field.name).value for field in dataclasses.fields(Counters)}


@contextlib.contextmanager
def count() -> Iterator[Counters]:
    """Yield counters that are filled in when the block ends."""
    counters, before = Counters(), totals()
    yield counters
    for name, value in totals().items():
        setattr(counters, name, value - before[name])
