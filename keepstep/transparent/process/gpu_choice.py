"""Find out which of its node's GPUs an unmodified script trains on. See `keepstep.core.job.scheduling.gpus`."""

from __future__ import annotations

import contextlib
import ctypes
import os
from typing import Any

import torch

from keepstep.core.devices import gpu_at, visible_devices
from keepstep.core.events import GpuChosen
from keepstep.transparent.process import launch
from keepstep.worker.process import local_rank
from keepstep.worker.session import rank_environment


def describe_choice(worker: int, device_index: int) -> GpuChosen | None:
    """Describe the device with this index, or return None if Keepstep cannot give a worker another."""
    if rank_environment.local_rank_is_virtual() or local_rank.has_other_accelerators():
        return None
    visible = _driver_devices(device_index)
    launchers = _launcher_devices()
    is_shared = len(launchers) == 1 < rank_environment.ranks_per_node()
    if is_shared or device_index >= len(visible):
        return None
    return GpuChosen(
        worker=worker,
        device_index=device_index,
        visible=tuple(gpu_at(launchers.index(name)) if name in launchers else name for name in visible),
        launcher_gpu_count=len(launchers),
    )


def why_gpu_is_wrong(device_index: int) -> str | None:
    """Return why a replacement must not train on the device with this index, or None."""
    assigned = rank_environment.assigned_gpu()
    if assigned is None:
        return None
    visible = _driver_devices(device_index)
    if device_index >= len(visible) or visible[device_index] == assigned:
        return None
    return (
        f"its script has selected GPU {visible[device_index]}, but its slot has GPU {assigned}. Let the choice "
        "depend only on the rank, and set CUDA_VISIBLE_DEVICES only through os.environ"
    )


def _launcher_devices() -> tuple[str, ...]:
    named = visible_devices(launch.original().environment.get("CUDA_VISIBLE_DEVICES"))
    if named is not None:
        return named
    if _current_setting() is None:  # only the driver knows which GPUs a cgroup hides
        return tuple(map(str, range(torch.cuda.device_count())))
    return local_rank.installed_devices()


def _current_setting() -> tuple[str, ...] | None:
    """Read the variable as the driver does, since `os.environ` misses `putenv`."""
    getenv = ctypes.PyDLL(None).getenv
    getenv.restype = ctypes.c_char_p
    value = getenv(b"CUDA_VISIBLE_DEVICES")
    return visible_devices(None if value is None else os.fsdecode(value))


def _driver_devices(device_index: int) -> tuple[str, ...]:
    """Return the devices as the driver has numbered them. It ignores changes of the variable after its start."""
    earlier = rank_environment.arranged_devices() or _launcher_devices()
    current = _current_setting()
    if current is None or current == earlier or device_index >= len(current):
        return earlier
    native: Any = torch._C
    if native._cuda_getDeviceCount() != len(earlier):
        return current
    if len(current) < len(earlier):
        return earlier
    is_same = current[device_index] == earlier[device_index]
    return earlier if not is_same and _is_named(device_index, earlier[device_index]) else current


def _is_named(device_index: int, name: str) -> bool:
    """Return whether the device is known to be the GPU with this index or UUID."""
    cuda: Any = torch.cuda
    with contextlib.suppress(AttributeError, IndexError, OSError, TypeError):  # NVML may be unavailable
        uuid = cuda._raw_device_uuid_nvml()[int(name)] if name.isdecimal() else name
        return f"GPU-{cuda.get_device_properties(device_index).uuid}".startswith(uuid)
    return False
