"""Health source for the host: memory usage and pressure, disk usage, temperatures and clock jumps."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from keepstep.core.events import SignalSeen
from keepstep.monitor.source import NotHereError, Place, judged
from keepstep.system.linux import CLOCK_BOOTTIME

MEMORY_WARN, MEMORY_CRITICAL = 0.95, 0.98
PRESSURE_WARN, PRESSURE_CRITICAL = 0.20, 0.60  # fraction of time in which all processes wait for memory
DISK_WARN, DISK_CRITICAL = 0.95, 0.99
JUMP_S = 0.5
MAX_SENSORS = 64


def clock_offset_s() -> float:
    """Return wall time minus boot time, which is constant except for clock jumps and slewing."""
    return time.clock_gettime(time.CLOCK_REALTIME) - time.clock_gettime(CLOCK_BOOTTIME)


class HostSource:
    """Monitors the host and the disks that hold `folders`. `pressure` and `offset_s` override where those are
    read.
    """

    name = "host"
    needs = "Linux and the psutil package"
    kinds: Mapping[str, str] = {
        "memory_used": "fraction of memory in use (95%, 98%)",
        "memory_pressure": "fraction of time in which all processes wait for memory (20%, 60%)",
        "disk_used": "fraction of disk space in use (95%, 99%) for the run directory, /dev/shm and /tmp",
        "temperature": "°C, for sensors that report a critical limit",
        "clock_jump": "size of a clock jump in seconds (0.5)",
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
            raise NotHereError("the psutil package") from None
        self._psutil = psutil
        self._last_offset_s = self._offset_s()

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        yield from self._clock()
        memory = self._psutil.virtual_memory()
        used = 1.0 - memory.available / memory.total
        yield self._make_signal("memory_used", used, MEMORY_WARN, MEMORY_CRITICAL)
        if (stalled := self._stalled()) is not None:
            yield self._make_signal("memory_pressure", stalled, PRESSURE_WARN, PRESSURE_CRITICAL)
        for folder in self._folders:
            with contextlib.suppress(OSError):
                share = self._psutil.disk_usage(str(folder)).percent / 100
                yield self._make_signal("disk_used", share, DISK_WARN, DISK_CRITICAL, str(folder))
        yield from self._temperatures()

    def _temperatures(self) -> Iterator[SignalSeen]:
        count = 0
        for chip, sensors in self._psutil.sensors_temperatures().items():
            for sensor in sensors:
                limit = sensor.critical  # not "high", which a busy disk reaches in normal use
                count += 1
                if not limit or limit <= 0 or count > MAX_SENSORS:
                    continue  # a temperature cannot be evaluated without the sensor's limit
                yield self._make_signal(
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
        """Return the fraction of the last 10 s in which all processes waited for memory, or None without
        kernel support.
        """
        try:
            lines = self._pressure.read_text().splitlines()
            fields = next(line for line in lines if line.startswith("full")).split()
            return float(fields[1].removeprefix("avg10=")) / 100
        except (OSError, StopIteration, ValueError, IndexError):
            return None

    def _make_signal(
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
