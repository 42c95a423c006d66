"""The periodic readings of one GPU through NVML.

Readings that a device does not support are skipped. Limits come from the device.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from keepstep.monitor.counters import SummedCounter
from keepstep.monitor.source import judged

# kind, severity, value, limit, part of the GPU
Reading = tuple[str, str, float | None, float | None, str]
# Signal kinds shared with the Prometheus source.
KINDS: Mapping[str, str] = {
    "row_remap_pending": "1 if a memory row will be remapped at the next reset",
    "row_remap_failed": "1 if a memory row could not be remapped",
    "rows_uncorrectable": "memory rows remapped after uncorrectable errors; warns on an increase",
    "rows_correctable": "memory rows remapped after correctable errors; display only",
    "clocks_thermal": "1 if clocks are thermally throttled",
    "clocks_power": "1 if clocks are throttled by the power brake",
    "ecc_volatile": "uncorrected memory errors since the driver was loaded; warns on an increase",
    "ecc_aggregate": "uncorrected memory errors over the device's lifetime; warns on an increase",
    "nvlink_errors": "NVLink recoveries and data errors; warns on an increase",
    "pcie_replays": "PCIe replays; warns on an increase of 100 between two readings",
}


@dataclass(frozen=True, slots=True)
class CounterRule:
    """The increase between two readings at which a counter warns, and whether it survives resets."""

    warn_increase: float = 1
    lifetime: bool = False


COUNTERS: Mapping[str, CounterRule] = {
    "rows_uncorrectable": CounterRule(lifetime=True),
    "rows_correctable": CounterRule(math.inf, lifetime=True),
    "ecc_volatile": CounterRule(),
    "ecc_aggregate": CounterRule(lifetime=True),
    "nvlink_errors": CounterRule(),
    "pcie_replays": CounterRule(100),
}

HEAT = 0x20 | 0x40  # software and hardware thermal slowdown
POWER_BRAKE = 0x80
MAX_LINKS = 36
LINK_COUNTERS = (1, 3)  # recoveries and data CRC errors; replay and flow control errors are routine
# NVLink 5 (Blackwell) has the fields NVML_FI_DEV_NVLINK_COUNT_* instead: RCV_ERRORS,
# LOCAL_LINK_INTEGRITY_ERRORS and LINK_RECOVERY_EVENTS. Older nvidia-ml-py releases lack these names.
LINK_FIELDS = (208, 211, 215)
RECOVERY_FIELD = 230
RECOVERY_NAMES = (
    *("None", "GPU Reset", "Node Reboot", "Drain P2P", "Drain and Reset"),
    *("Recover IMEX Domain", "Bus Reset", "System Reboot"),
)


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU's index, NVML handle, UUID (if the driver reports one) and counters by kind."""

    index: int
    handle: Any
    uuid: str = ""
    counters: dict[str, SummedCounter] = field(default_factory=dict)


def readings(nvml: Any, gpu: Gpu) -> Iterator[Reading]:
    """Yield all readings of one GPU. Raises NVMLError if the GPU is lost."""

    def query(call: Callable[..., Any] | None, *arguments: Any) -> Any:
        """Call an NVML function. Return None if the device, the driver or nvidia-ml-py lacks it."""
        if call is None:
            return None
        try:
            return call(*arguments)
        except nvml.NVMLError as error:
            if error.value == nvml.NVML_ERROR_GPU_IS_LOST:
                raise
            return None

    handle = gpu.handle
    yield from _temperatures(nvml, handle, query)
    if (rows := query(nvml.nvmlDeviceGetRemappedRows, handle)) is not None:
        yield _flag("row_remap_pending", rows[2], "warn")
        yield _flag("row_remap_failed", rows[3], "critical")
        yield _counted(gpu, "rows_correctable", {"": rows[0]})
        yield _counted(gpu, "rows_uncorrectable", {"": rows[1]})
    if hasattr(nvml, "nvmlDeviceGetSramEccErrorStatus"):
        status = nvml.c_nvmlEccSramErrorStatus_v1_t()
        status.version = nvml.nvmlEccSramErrorStatus_v1
        if query(nvml.nvmlDeviceGetSramEccErrorStatus, handle, ctypes.byref(status)) is not None:
            yield _flag("ecc_sram_threshold", status.bThresholdExceeded, "warn")
    if (reasons := query(nvml.nvmlDeviceGetCurrentClocksEventReasons, handle)) is not None:
        yield _flag("clocks_thermal", reasons & HEAT, "warn")
        yield _flag("clocks_power", reasons & POWER_BRAKE, "warn")
    for kind, which in (("ecc_volatile", 0), ("ecc_aggregate", 1)):
        count = query(nvml.nvmlDeviceGetTotalEccErrors, handle, 1, which)
        if count is not None:
            yield _counted(gpu, kind, {"": count})
    if errors := _link_errors(nvml, handle, query):
        yield _counted(gpu, "nvlink_errors", errors)
    if (replays := query(nvml.nvmlDeviceGetPcieReplayCounter, handle)) is not None:
        yield _counted(gpu, "pcie_replays", {"": replays})
    if (memory := query(nvml.nvmlDeviceGetMemoryInfo, handle)) is not None and memory.total:
        yield "memory_used", "info", round(memory.used / memory.total, 4), None, ""


def recovery_action(nvml: Any, gpu: Gpu) -> str:
    """Return the driver's recommended recovery action, worded like Xid 154, or "" if it is unavailable."""
    try:
        (value,) = nvml.nvmlDeviceGetFieldValues(gpu.handle, [RECOVERY_FIELD])
    except nvml.NVMLError:
        return ""
    if value.nvmlReturn != nvml.NVML_SUCCESS:
        return ""
    action = int(value.value.uiVal)
    name = RECOVERY_NAMES[action] if action < len(RECOVERY_NAMES) else "unknown"
    return f"GPU recovery action changed to {action:#x} ({name})"


def _temperatures(nvml: Any, handle: Any, query: Callable[..., Any]) -> Iterator[Reading]:
    value = query(getattr(nvml, "nvmlDeviceGetTemperatureV", None), handle, nvml.NVML_TEMPERATURE_GPU)
    if value is None:  # an older driver
        value = query(nvml.nvmlDeviceGetTemperature, handle, nvml.NVML_TEMPERATURE_GPU)
    if value is not None:
        slowdown = nvml.NVML_TEMPERATURE_THRESHOLD_SLOWDOWN
        limit = query(nvml.nvmlDeviceGetTemperatureThreshold, handle, slowdown)
        if not limit:  # newer devices report only the margin to the limit
            margin = query(getattr(nvml, "nvmlDeviceGetMarginTemperature", None), handle)
            limit = None if margin is None else value + margin
        yield _temperature(value, limit, "")
    fields = query(nvml.nvmlDeviceGetFieldValues, handle, [nvml.NVML_FI_DEV_MEMORY_TEMP])
    if fields is not None and fields[0].nvmlReturn == nvml.NVML_SUCCESS and fields[0].value.uiVal:
        most = nvml.NVML_TEMPERATURE_THRESHOLD_MEM_MAX
        limit = query(nvml.nvmlDeviceGetTemperatureThreshold, handle, most)
        yield _temperature(fields[0].value.uiVal, limit, "/memory")


def _temperature(value: float, limit: float | None, part: str) -> Reading:
    hot = bool(limit) and value >= (limit or 0)
    return "temperature", "warn" if hot else "info", float(value), float(limit) if limit else None, part


def _link_errors(nvml: Any, handle: Any, query: Callable[..., Any]) -> dict[Hashable, float]:
    """Return the error counts by counter and link. Empty without NVLink."""
    counts: dict[Hashable, float] = {}
    for link in range(MAX_LINKS):
        for counter in LINK_COUNTERS:
            count = query(nvml.nvmlDeviceGetNvLinkErrorCounter, handle, link, counter)
            if count is None:
                break
            counts[counter, link] = count
    wanted = [(number, link) for number in LINK_FIELDS for link in range(MAX_LINKS)]
    for item in query(nvml.nvmlDeviceGetFieldValues, handle, wanted) or ():
        if item.nvmlReturn == nvml.NVML_SUCCESS:
            counts[item.fieldId, item.scopeId] = item.value.ullVal
    return counts


def _flag(kind: str, value: int, severity: str) -> Reading:
    return kind, severity if value else "info", 1.0 if value else 0.0, None, ""


def _counted(gpu: Gpu, kind: str, parts: Mapping[Hashable, float]) -> Reading:
    rule = COUNTERS[kind]
    counter = gpu.counters.setdefault(kind, SummedCounter(rule.lifetime))
    return kind, judged(counter.update(parts), rule.warn_increase), float(counter.total), None, ""
