"""Give a replacement the lost rank's LOCAL_RANK and device index, on the GPU of its own slot."""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from keepstep.core.devices import OTHER_VENDORS_DEVICES, GpuReference, visible_devices

DEV = Path("/dev")
# CUDA_VISIBLE_DEVICES is not known to reorder other vendors' devices. GPUs under WSL have no /dev/nvidiaN to count.
OTHER_ACCELERATORS = (*OTHER_VENDORS_DEVICES, "dxg")


class GpuTarget(NamedTuple):
    """The GPU of a worker's slot, and the device index that the script of its rank will select."""

    gpu: GpuReference
    device_index: int


def cuda_devices() -> tuple[str, ...]:
    """Return the visible CUDA devices in order, without initializing CUDA."""
    named = visible_devices(os.environ.get("CUDA_VISIBLE_DEVICES"))
    return installed_devices() if named is None else named


def installed_devices() -> tuple[str, ...]:
    """Return the CUDA devices that are visible without CUDA_VISIBLE_DEVICES."""
    return tuple(str(index) for index, _ in enumerate(DEV.glob("nvidia[0-9]*")))


def has_other_accelerators() -> bool:
    return any(any(DEV.glob(pattern)) for pattern in OTHER_ACCELERATORS)


def device_order_is_fixed() -> bool:
    """Whether changing CUDA_VISIBLE_DEVICES would fail to renumber this process's accelerators."""
    if has_other_accelerators():
        return True
    for name, check in (("torch.cuda", "is_initialized"), ("torch.xpu", "is_available")):
        if getattr(sys.modules.get(name), check, bool)():
            return True
    # The driver reads the variable once, and torch.cuda.is_available() is enough to make it do so.
    return cuda_driver_is_initialized()


def cuda_driver_is_initialized() -> bool:
    """Whether anything, PyTorch or not, has initialized the driver. Open device files may be NVML's instead."""
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:
        return False
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == 0)  # fails before cuInit


def with_gpu_at(devices: Sequence[str], name: str, index: int) -> list[str] | None:
    """Return as many devices, with the GPU `name` at `index`, or None if they are too few."""
    if name in devices:
        return reordered(devices, devices.index(name), index)
    return [*devices[:index], name, *devices[index + 1 :]] if index < len(devices) else None


def reordered(devices: Sequence[str], slot: int, local_rank: int) -> list[str] | None:
    """Return `devices` with the slot's device at index `local_rank`, or None if either index has no device."""
    if max(slot, local_rank) >= len(devices):
        return None
    order = list(devices)
    order[slot], order[local_rank] = order[local_rank], order[slot]
    return order
