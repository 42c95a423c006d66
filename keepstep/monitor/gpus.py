"""Lists this machine's GPUs in CUDA's order, using the NVIDIA driver and falling back to /proc.

Only the driver knows which GPUs a container or batch job may use; /proc lists all of them.
"""

from __future__ import annotations

import re
import threading
from pathlib import Path

from keepstep.core.devices import GpuIdentity

GPUS = Path("/proc/driver/nvidia/gpus")
DRIVER_TIMEOUT_S = 5.0
_UUID = re.compile(r"^GPU UUID:\s*(GPU-\S+)", re.MULTILINE)


def cards(folder: Path = GPUS) -> tuple[GpuIdentity, ...]:
    """Return all GPUs. If `folder` is not the default, read it instead of querying the driver."""
    found: list[GpuIdentity] = []
    if folder == GPUS:
        # Query in a thread, so that a hung driver does not block the caller.
        thread = threading.Thread(target=_query_driver, args=(found,), name="health-gpus", daemon=True)
        thread.start()
        thread.join(DRIVER_TIMEOUT_S)
        if found and not thread.is_alive():
            return tuple(found)
    buses = sorted((bus_of(entry.name), entry) for entry in folder.glob("*:*"))
    return tuple(
        GpuIdentity(index=index, bus=bus, uuid=_uuid(entry)) for index, (bus, entry) in enumerate(buses)
    )


def bus_of(address: str) -> str:
    """Normalize a PCI address to the form 0000:3b:00. The domain may have 4 or 8 digits; the function is
    optional.
    """
    domain, bus, device = address.lower().split(".")[0].split(":")
    return f"{int(domain, 16):04x}:{bus}:{device}"


def _query_driver(found: list[GpuIdentity]) -> None:
    """Append the driver's GPUs to `found`. Appends nothing if the driver is missing or reports no PCI
    addresses.
    """
    try:
        import pynvml as nvml
    except ImportError:
        return
    try:
        nvml.nvmlInit()
    except nvml.NVMLError:
        return
    try:
        listed = []
        for index in range(nvml.nvmlDeviceGetCount()):
            handle = nvml.nvmlDeviceGetHandleByIndex(index)
            pci = nvml.nvmlDeviceGetPciInfo(handle)
            bus = f"{pci.domain:04x}:{pci.bus:02x}:{pci.device:02x}"
            listed.append(GpuIdentity(index=index, bus=bus, uuid=nvml.nvmlDeviceGetUUID(handle)))
        found.extend(listed)
    except nvml.NVMLError:
        return
    finally:
        nvml.nvmlShutdown()


def _uuid(entry: Path) -> str:
    try:
        output = _UUID.search((entry / "information").read_text(errors="replace"))
    except OSError:
        return ""
    return output[1] if output else ""
