"""Select a worker's backend and CUDA device, and the NCCL settings that recovery requires."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

CUDA_BACKEND = "cpu:gloo,cuda:nccl"

_ERROR_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
_PYTORCH_ERROR_HANDLING = "3"  # its default: end the process
_overrides_lock = threading.Lock()
_overriding_threads: set[int] = set()
# With any other value, NCCL's watchdog aborts communicators or exits a surviving rank on its own.
_REQUIRED_SETTINGS = frozenset(
    {
        "TORCH_NCCL_BLOCKING_WAIT",
        "TORCH_NCCL_ENABLE_MONITORING",
        "TORCH_NCCL_RETHROW_CUDA_ERRORS",
    }
)


def resolve_backend(backend: str | None) -> str | None:
    """Replace "auto" with NCCL and gloo where CUDA is available, and with gloo elsewhere."""
    if backend != "auto":
        return backend
    return CUDA_BACKEND if torch.cuda.is_available() and dist.is_nccl_available() else "gloo"


def local_cuda_device() -> torch.device:
    """Return the GPU that LOCAL_RANK selects."""
    return torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))


def select_cuda_device(backend: str | None) -> None:
    """Make this worker's GPU the current device, unless `backend` is for the CPU only.

    Random generators, streams and FSDP2 default to the current device. If LOCAL_RANK names no visible
    GPU, the script is left to map ranks to devices itself.
    """
    if (backend is None or "nccl" in backend) and torch.cuda.is_available():
        device = local_cuda_device()
        if device.index < torch.cuda.device_count():
            torch.cuda.set_device(device)


def has_current_context() -> bool:
    """Return whether the current GPU is in use. If not, most CUDA calls would create a context there."""
    native: Any = torch._C
    return torch.cuda.is_initialized() and native._cuda_hasPrimaryContext(torch.cuda.current_device())


def shown_gpu(device_id: torch.device | int | None) -> torch.device:
    """Return the GPU that an unmodified script has chosen so far, without an index if it has not. Creates no context."""
    if device_id is not None:
        return torch.device("cuda", device_id) if isinstance(device_id, int) else device_id
    if has_current_context():
        return torch.device("cuda", torch.cuda.current_device())
    return torch.device("cuda", 0 if torch.cuda.device_count() == 1 else None)  # type: ignore[arg-type]


def default_gpu_index() -> int:
    """Return the GPU that the script uses, or else the one to which PyTorch's rewritten NCCL backend binds a group."""
    if has_current_context():
        return torch.cuda.current_device()
    return local_cuda_device().index % torch.cuda.device_count()


def gpu_of(optimizer: torch.optim.Optimizer) -> torch.device | None:
    """Return the GPU of an optimizer's first parameter that is on one."""
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    return next((parameter.device for parameter in parameters if parameter.is_cuda), None)


def other_gpu_warning(tensors: Mapping[str, torch.Tensor]) -> str | None:
    """Return a warning if one of `tensors` is on a GPU other than the current one, or than the slot's."""
    for name, tensor in tensors.items():
        if tensor.is_cuda and tensor.device.index != (current := torch.cuda.current_device()):
            return (
                f"{name} is on {tensor.device}, but this worker's GPU is cuda:{current}. Random state on other GPUs "
                "is not restored after a failure: place the model on run.device"
            )
        if tensor.is_cuda and current != (own := local_cuda_device().index) < torch.cuda.device_count():
            return (
                f"{name} is on {tensor.device}, but this worker's slot has cuda:{own}. Spares and health signals "
                "follow the slots: list the job's GPUs in the launcher's CUDA_VISIBLE_DEVICES, and use run.device"
            )
    return None


def apply_nccl_settings(settings: Mapping[str, str]) -> list[str]:
    """Export `settings`, and return a notice for each inherited value that had to be overridden."""
    notices = []
    handling = os.environ.get(_ERROR_HANDLING, "0")
    if handling not in ("0", os.environ.pop("KEEPSTEP_NCCL_ERROR_HANDLING_DEFAULT", None)):
        notices.append(
            f"{_ERROR_HANDLING}={handling} is overridden with 0 for the groups that Keepstep recovers"
        )
    for name, value in settings.items():
        inherited = os.environ.setdefault(name, value)
        if inherited != value and name in _REQUIRED_SETTINGS:
            os.environ[name] = value
            notices.append(f"{name}={inherited} is overridden with {value}: Keepstep handles NCCL errors")
    return notices


@contextlib.contextmanager
def without_error_handling() -> Iterator[None]:
    """Keep the NCCL backends that the block creates from aborting, or ending the process, on their own.

    Their constructors read the variable. Other libraries' groups and child processes keep the script's value, without
    which they would hang after an error. The agent always sets one, so no entry is added or removed while other
    threads read the environment. `os.environ`, which snapshots store, does not change.
    """
    with _overrides_lock:
        _overriding_threads.add(threading.get_ident())
        os.putenv(_ERROR_HANDLING, "0")
    try:
        yield
    finally:
        with _overrides_lock:
            _overriding_threads.remove(threading.get_ident())
            if not _overriding_threads:
                os.putenv(_ERROR_HANDLING, os.environ.get(_ERROR_HANDLING, _PYTORCH_ERROR_HANDLING))
