"""The machine itself: memory and its pressure, full disks, heat of its sensors, jumps of its clock."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from keepstep.core.events import SignalSeen
from keepstep.monitor.source import NotHereError, Place, judged

MEMORY_WARN, MEMORY_CRITICAL = 0.95, 0.98
PRESSURE_WARN, PRESSURE_CRITICAL = 0.20, 0.60  # share of time in which everything waits for memory
DISK_WARN, DISK_CRITICAL = 0.95, 0.99
JUMP_S = 0.5
MAX_SENSORS = 64


def clock_offset_s() -> float:
    """How far the clock of the wall stands from that since boot: constant but for jumps and slewing."""
    return time.clock_gettime(time.CLOCK_REALTIME) - time.clock_gettime(time.CLOCK_BOOTTIME)


class HostSource:
    """`folders`: whose disks are watched. `offset_s`, `pressure`: where those are read."""

    name = "host"
    needs = "Linux and the package psutil"
    kinds: Mapping[str, str] = {
        "memory_used": "share of the memory that is used (95%, 98%)",
        "memory_pressure": "share of time in which every process waits for memory (20%, 60%)",
        "disk_used": "share of a disk that is used (95%, 99%): of the run directory, /dev/shm, /tmp",
        "temperature": "°C, where the sensor itself names a critical limit",
        "clock_jump": "s by which the clock jumped (0.5)",
    }
    interval_s = 5.0

    def __init__(
        self,
        place: Place,
        folders: Sequence[Path] = (),
        *,
        pressure: Path = Path("/proc/pressure/memory"),
        offset_s: Callable[[], float] = clock_offset_s,
    ) -> None:
        self._place = place
        self._folders = tuple(folders)
        self._pressure = pressure
        self._offset_s = offset_s
        self._last_offset_s: float | None = None

    def start(self) -> None:
        try:
            import psutil
        except ImportError:
            raise NotHereError("the package psutil") from None
        self._psutil = psutil
        self._last_offset_s = self._offset_s()

    def close(self) -> None:
        """Nothing stays open."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        yield from self._clock()
        memory = self._psutil.virtual_memory()
        used = 1.0 - memory.available / memory.total
        yield self._of("memory_used", used, MEMORY_WARN, MEMORY_CRITICAL)
        if (stalled := self._stalled()) is not None:
            yield self._of("memory_pressure", stalled, PRESSURE_WARN, PRESSURE_CRITICAL)
        for folder in self._folders:
            with contextlib.suppress(OSError):
                share = self._psutil.disk_usage(str(folder)).percent / 100
                yield self._of("disk_used", share, DISK_WARN, DISK_CRITICAL, str(folder))
        yield from self._heat()

    def _heat(self) -> Iterator[SignalSeen]:
        count = 0
        for chip, sensors in self._psutil.sensors_temperatures().items():
            for sensor in sensors:
                limit = sensor.critical  # "high" is reached by a busy disk
                count += 1
                if not limit or limit <= 0 or count > MAX_SENSORS:
                    continue  # without the sensor's own limit a temperature means nothing
                yield self._of(
                    "temperature", sensor.current, limit, None, f"{chip}/{sensor.label or count}"[:64]
                )

    def _clock(self) -> Iterator[SignalSeen]:
        offset_s = self._offset_s()
        before_s, self._last_offset_s = self._last_offset_s, offset_s
        jump_s = 0.0 if before_s is None else offset_s - before_s
        if abs(jump_s) >= JUMP_S:
            yield SignalSeen(
                node=self._place.node,
                source=self.name,
                kind="clock_jump",
                severity="warn",
                value=jump_s,
                limit=JUMP_S,
                detail=f"the clock jumped by {jump_s:+.1f} s",
            )

    def _stalled(self) -> float | None:
        """The share of the last 10 s in which every process waited for memory; None: this kernel does not say."""
        try:
            lines = self._pressure.read_text().splitlines()
            fields = next(line for line in lines if line.startswith("full")).split()
            return float(fields[1].removeprefix("avg10=")) / 100
        except (OSError, StopIteration, ValueError, IndexError):
            return None

    def _of(
        self, kind: str, value: float, warn: float, critical: float | None, device: str = ""
    ) -> SignalSeen:
        return SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=kind,
            severity=judged(value, warn, critical),
            device=device,
            value=round(value, 4),
            limit=warn,
        )
