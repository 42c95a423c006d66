"""Health source for NVIDIA GPUs through NVML: Xid events as they occur, and readings every few seconds.

Readings that a device does not support are skipped. Limits come from the device.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from keepstep.core.devices import GpuIdentity
from keepstep.core.events import SignalSeen
from keepstep.monitor.source import NotHereError, Place, Rises
from keepstep.monitor.sources.kernel import severity_of_xid

# kind, severity, value, limit, part of the GPU
Reading = tuple[str, str, float | None, float | None, str]
# Signal kinds shared with the Prometheus source.
KINDS: Mapping[str, str] = {
    "row_remap_pending": "1 if a memory row will be remapped at the next reset",
    "row_remap_failed": "1 if a memory row could not be remapped",
    "clocks_thermal": "1 if clocks are thermally throttled",
    "clocks_power": "1 if clocks are throttled by the power brake",
    "ecc_volatile": "uncorrected memory errors since the driver was loaded; warns on an increase",
    "ecc_aggregate": "uncorrected memory errors over the device's lifetime; warns on an increase",
    "nvlink_errors": "NVLink recoveries and data CRC errors; warns on an increase",
    "pcie_replays": "PCIe replays; warns on an increase of 100 between two readings",
}
COUNTERS = frozenset({"ecc_volatile", "ecc_aggregate", "nvlink_errors", "pcie_replays"})

HEAT = 0x20 | 0x40  # software and hardware thermal slowdown
POWER_BRAKE = 0x80
REPLAYS = 100
MAX_LINKS = 36
LINK_COUNTERS = (1, 3)  # recoveries and data CRC errors; replay and flow control errors are routine
RECOVERY_FIELD = 230
RECOVERY_NAMES = (
    *("None", "GPU Reset", "Node Reboot", "Drain P2P", "Drain and Reset"),
    *("Recover IMEX Domain", "Bus Reset", "System Reboot"),
)


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU's index, NVML handle and UUID (if the driver reports one)."""

    index: int
    handle: Any
    uuid: str = ""


def readings(nvml: Any, gpu: Gpu, rises: Rises) -> Iterator[Reading]:
    """Yield all readings of one GPU. Raises NVMLError if the GPU is lost."""

    def query(call: Callable[..., Any], *arguments: Any) -> Any:
        """Call an NVML function. Return None if the device or driver does not support it."""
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
    status = nvml.c_nvmlEccSramErrorStatus_v1_t()
    status.version = nvml.nvmlEccSramErrorStatus_v1
    if query(nvml.nvmlDeviceGetSramEccErrorStatus, handle, nvml.byref(status)) is not None:
        yield _flag("ecc_sram_threshold", status.bThresholdExceeded, "warn")
    if (reasons := query(nvml.nvmlDeviceGetCurrentClocksEventReasons, handle)) is not None:
        yield _flag("clocks_thermal", reasons & HEAT, "warn")
        yield _flag("clocks_power", reasons & POWER_BRAKE, "warn")
    for kind, which in (("ecc_volatile", 0), ("ecc_aggregate", 1)):
        count = query(nvml.nvmlDeviceGetTotalEccErrors, handle, 1, which)
        if count is not None:
            yield _counted(gpu, kind, count, rises)
    if (errors := _link_errors(nvml, handle, query)) is not None:
        yield _counted(gpu, "nvlink_errors", errors, rises)
    if (replays := query(nvml.nvmlDeviceGetPcieReplayCounter, handle)) is not None:
        yield _counted(gpu, "pcie_replays", replays, rises, REPLAYS)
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
    value = query(nvml.nvmlDeviceGetTemperatureV, handle, nvml.NVML_TEMPERATURE_GPU)
    if value is None:  # an older driver
        value = query(nvml.nvmlDeviceGetTemperature, handle, nvml.NVML_TEMPERATURE_GPU)
    if value is not None:
        slowdown = nvml.NVML_TEMPERATURE_THRESHOLD_SLOWDOWN
        limit = query(nvml.nvmlDeviceGetTemperatureThreshold, handle, slowdown)
        if not limit:  # newer devices report only the margin to the limit
            margin = query(nvml.nvmlDeviceGetMarginTemperature, handle)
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


def _link_errors(nvml: Any, handle: Any, query: Callable[..., Any]) -> int | None:
    """Return the error count summed over all links, or None without NVLink."""
    total: int | None = None
    for link in range(MAX_LINKS):
        for counter in LINK_COUNTERS:
            count = query(nvml.nvmlDeviceGetNvLinkErrorCounter, handle, link, counter)
            if count is None:
                break
            total = (total or 0) + int(count)
    return total


def _flag(kind: str, value: int, severity: str) -> Reading:
    return kind, severity if value else "info", 1.0 if value else 0.0, None, ""


def _counted(gpu: Gpu, kind: str, value: int, rises: Rises, warn_increase: int = 1) -> Reading:
    rose = rises.rose((gpu.index, kind), float(value))
    return kind, "warn" if rose >= warn_increase else "info", float(value), None, ""


READ_S = 5.0
MAX_EVENTS = 256  # per poll
XID, DOUBLE_BIT, RECOVERY_ACTION = 0x8, 0x2, 0x8000
RECOVERY_XID = 154  # the Xid with which the driver reports a recovery action


class NvmlSource:
    """Monitors the GPUs that the driver lists at startup. One that is lost later is reported as vanished."""

    name = "nvml"
    needs = "the NVIDIA driver and the nvidia-ml-py package (`pip install nvidia-ml-py`)"
    interval_s = 1.0
    kinds: Mapping[str, str] = {
        "xid": "NVIDIA Xid error codes; 48 is a double-bit error, 154 a recovery action",
        "vanished": "the driver has lost a GPU that it listed at startup",
        "temperature": "GPU and memory temperature in °C, compared with the device's limits",
        "ecc_sram_threshold": "1 if the device's SRAM error threshold is exceeded",
        **KINDS,
        "memory_used": "fraction of GPU memory in use; display only",
    }

    def __init__(self, place: Place) -> None:
        self._place = place
        self._nvml: Any = None
        self._gpus: list[Gpu] = []
        self._events: Any = None
        self._rises = Rises()
        self._due_s = 0.0

    def start(self) -> None:
        try:
            import pynvml
        except ImportError:
            raise NotHereError("the nvidia-ml-py package") from None
        try:
            pynvml.nvmlInit()
        except pynvml.NVMLError as error:
            raise NotHereError(f"the NVIDIA driver ({error})") from None
        self._nvml = pynvml
        count = pynvml.nvmlDeviceGetCount()
        if not count:
            raise NotHereError("an NVIDIA GPU")
        self._gpus = [self._gpu(index) for index in range(count)]
        self._listen()

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        yield from self._poll_events()
        if now_s < self._due_s:
            return
        self._due_s = now_s + READ_S
        for gpu in self._gpus:
            try:
                for reading in readings(self._nvml, gpu, self._rises):
                    yield self._signal(gpu, *reading)
            except self._nvml.NVMLError as error:
                if error.value != self._nvml.NVML_ERROR_GPU_IS_LOST:
                    raise
                yield self._signal(gpu, "vanished", "critical", detail="the driver has lost the GPU")

    def close(self) -> None:
        if self._nvml is None:
            return
        if self._events is not None:
            self._nvml.nvmlEventSetFree(self._events)
        self._nvml.nvmlShutdown()
        self._nvml = self._events = None

    def _gpu(self, index: int) -> Gpu:
        handle = self._nvml.nvmlDeviceGetHandleByIndex(index)
        try:
            return Gpu(index, handle, self._nvml.nvmlDeviceGetUUID(handle))
        except self._nvml.NVMLError:
            return Gpu(index, handle)

    # ---- events -----------------------------------------------------------------------------------

    def _listen(self) -> None:
        """Subscribe to Xid events. Lost GPUs and those without event support are left to the kernel log
        source.
        """
        nvml = self._nvml
        if self._events is not None:
            nvml.nvmlEventSetFree(self._events)
            self._events = None
        try:
            self._events = nvml.nvmlEventSetCreate()
        except nvml.NVMLError:
            return
        for gpu in self._gpus:
            try:
                supported = nvml.nvmlDeviceGetSupportedEventTypes(gpu.handle)
                if wanted := supported & (XID | DOUBLE_BIT | RECOVERY_ACTION):
                    nvml.nvmlDeviceRegisterEvents(gpu.handle, wanted, self._events)
            except nvml.NVMLError:
                continue

    def _poll_events(self) -> Iterator[SignalSeen]:
        nvml = self._nvml
        if self._events is None:
            return
        end_s = time.monotonic() + self.interval_s
        resubscribed = False
        for _ in range(MAX_EVENTS):
            try:
                event = nvml.nvmlEventSetWait_v2(self._events, 0)
            except nvml.NVMLError as error:
                if error.value == nvml.NVML_ERROR_GPU_IS_LOST and not resubscribed:
                    # A lost GPU makes the whole event set fail from now on, so create a new set for the
                    # remaining GPUs. The periodic readings report the lost one.
                    self._listen()
                    resubscribed = True
                    continue
                if error.value in (nvml.NVML_ERROR_TIMEOUT, nvml.NVML_ERROR_GPU_IS_LOST):
                    return
                raise
            gpu = self._gpu_of(event.device)
            if gpu is None:
                continue
            code = {DOUBLE_BIT: 48, RECOVERY_ACTION: RECOVERY_XID}.get(event.eventType, int(event.eventData))
            detail = recovery_action(nvml, gpu) if code == RECOVERY_XID else ""
            yield self._signal(gpu, "xid", severity_of_xid(code), code=code, detail=detail)
            if time.monotonic() > end_s:
                return

    def _gpu_of(self, handle: Any) -> Gpu | None:
        try:
            index = self._nvml.nvmlDeviceGetIndex(handle)
        except self._nvml.NVMLError:
            return None
        return next((gpu for gpu in self._gpus if gpu.index == index), None)

    def _signal(
        self,
        gpu: Gpu,
        kind: str,
        severity: str,
        value: float | None = None,
        limit: float | None = None,
        part: str = "",
        *,
        code: int | None = None,
        detail: str = "",
    ) -> SignalSeen:
        signal = SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=kind,
            severity=severity,
            device=f"gpu{gpu.index}{part}",
            value=value,
            limit=limit,
            code=code,
            detail=detail,
            counter=kind in COUNTERS,
        )
        return self._place.about(GpuIdentity(index=gpu.index, uuid=gpu.uuid), signal)
