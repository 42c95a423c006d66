"""Health source for NVIDIA GPUs through NVML: Xid events as they occur, and readings every few seconds."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import Any

from keepstep.core.devices import GpuIdentity
from keepstep.core.events import SignalSeen
from keepstep.core.policy.xids import severity_of_xid
from keepstep.monitor.counters import Absences
from keepstep.monitor.source import NotHereError, Place
from keepstep.monitor.sources.nvml_readings import COUNTERS, KINDS, Gpu, readings, recovery_action

READ_S = 5.0
MISSING_AFTER = 2  # rounds without any reading
MAX_EVENTS = 256  # per poll
XID, DOUBLE_BIT, RECOVERY_ACTION = 0x8, 0x2, 0x8000
RECOVERY_XID = 154  # the Xid with which the driver reports a recovery action


class NvmlSource:
    """Monitors the GPUs that the driver lists at startup. One that is lost later is reported as vanished.

    Attributes:
        gpus_without_events: The indices of the GPUs whose Xids the driver does not send.
    """

    name = "nvml"
    needs = "the NVIDIA driver and the nvidia-ml-py package (`pip install nvidia-ml-py`)"
    interval_s = 1.0
    kinds: Mapping[str, str] = {
        "xid": "NVIDIA Xid error codes; 48 is a double-bit error, 154 a recovery action",
        "vanished": "the driver has lost a GPU that it listed at startup",
        "missing": "1 if a GPU gives no readings, although the driver does not call it lost",
        "temperature": "GPU and memory temperature in °C, compared with the device's limits",
        "ecc_sram_threshold": "1 if the device's SRAM error threshold is exceeded",
        **KINDS,
        "memory_used": "fraction of GPU memory in use; display only",
    }

    def __init__(self, place: Place) -> None:
        self.gpus_without_events: list[int] = []
        self._place = place
        self._nvml: Any = None
        self._gpus: list[Gpu] = []
        self._count = 0
        self._events: Any = None
        self._unopened: dict[int, Any] = {}  # the NVMLError of each GPU that has no handle
        self._absences = Absences()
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
        for index in range(count):
            try:
                self._gpus.append(self._gpu(index))
            except pynvml.NVMLError as error:  # keep monitoring the others
                if error.value != pynvml.NVML_ERROR_NO_PERMISSION:  # another job's GPU
                    self._unopened[index] = error
        self._count = count
        self._listen()

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        yield from self._poll_events()
        if now_s < self._due_s:
            return
        self._due_s = now_s + READ_S
        for index, error in self._unopened.items():
            if error.value == self._nvml.NVML_ERROR_GPU_IS_LOST:
                yield self._vanished(Gpu(index, None))
            else:
                yield self._signal(
                    Gpu(index, None), "missing", "warn", 1.0, detail=f"cannot be opened: {error}"
                )
        remaining = self._remaining()
        for gpu in self._gpus:
            yield from self._read(gpu, remaining)

    def close(self) -> None:
        if self._nvml is None:
            return
        if self._events is not None:
            self._nvml.nvmlEventSetFree(self._events)
        self._nvml.nvmlShutdown()
        self._nvml = self._events = None

    def _read(self, gpu: Gpu, remaining: list[str] | None) -> Iterator[SignalSeen]:
        try:
            found = list(readings(self._nvml, gpu))
        except self._nvml.NVMLError as error:
            if error.value != self._nvml.NVML_ERROR_GPU_IS_LOST:
                raise
            yield self._vanished(gpu)
            return
        if remaining is not None and (
            gpu.uuid not in remaining if gpu.uuid and all(remaining) else not found
        ):
            yield self._vanished(gpu)
            return
        yield from (self._signal(gpu, *reading) for reading in found)
        # Other errors do not prove a fault: a container can lose its access to a healthy GPU.
        if severity := self._absences.severity(gpu.index, present=bool(found), patience=MISSING_AFTER):
            detail = "" if found else "the driver no longer answers for this GPU"
            yield self._signal(gpu, "missing", severity, float(not found), detail=detail)

    def _remaining(self) -> list[str] | None:
        """Return the UUIDs ("" if unknown) of the GPUs left if the driver lists fewer than at startup.

        Returns None otherwise, and also if it lists none, which says more about the driver than about a GPU.
        """
        try:
            count = self._nvml.nvmlDeviceGetCount()
            return [self._gpu(index).uuid for index in range(count)] if 0 < count < self._count else None
        except self._nvml.NVMLError:
            return None

    def _vanished(self, gpu: Gpu) -> SignalSeen:
        return self._signal(gpu, "vanished", "critical", detail="the driver has lost the GPU")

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
        self.gpus_without_events = [gpu.index for gpu in self._gpus]
        try:
            self._events = nvml.nvmlEventSetCreate()
        except nvml.NVMLError:
            return
        for gpu in self._gpus:
            try:
                supported = nvml.nvmlDeviceGetSupportedEventTypes(gpu.handle)
                if wanted := supported & (XID | DOUBLE_BIT | RECOVERY_ACTION):
                    nvml.nvmlDeviceRegisterEvents(gpu.handle, wanted, self._events)
                if wanted & XID:
                    self.gpus_without_events.remove(gpu.index)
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
            yield self._signal(gpu, "xid", severity_of_xid(code, detail), code=code, detail=detail)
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
