"""Health source for InfiniBand and RoCE ports: state, rate and error counters from /sys.

A port carries the whole node's traffic, so its signals apply to the node. Missing counters are skipped.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from keepstep.core.events import SignalSeen
from keepstep.monitor.source import NotHereError, Place, Rises

PORTS = Path("/sys/class/infiniband")
MAX_PORTS = 128
ACTIVE = 4
VANISHED = 0  # the kernel reports no port in this state
# Increase between two readings that triggers a warning. A healthy link has a few symbol errors per hour.
WARN_INCREASE: Mapping[str, int] = {"link_downed": 1, "link_error_recovery": 1, "symbol_error": 10}
_NUMBER = re.compile(r"\s*(\d{1,20}(?:\.\d+)?)(?![\w.])")


@dataclass(slots=True)
class _Port:
    """A port that has been active.

    Attributes:
        hardware: The adapter's PCI device and the port's number, which survive a renaming.
        virtual: Whether the adapter is an SR-IOV virtual function.
        best_rate: The highest rate so far, in Gb/s.
    """

    path: Path
    hardware: tuple[str, str]
    virtual: bool
    best_rate: float = 0.0


class InfinibandSource:
    """Monitors the ports of the adapters listed under `root`."""

    name = "infiniband"
    needs = "an InfiniBand or RoCE adapter in /sys/class/infiniband"
    interval_s = 10.0
    kinds: Mapping[str, str] = {
        "link_downed": "number of times the link went down; warns on an increase",
        "link_error_recovery": "number of link error recoveries; warns on an increase",
        "symbol_error": "number of symbol errors; warns on an increase of 10 between two readings",
        "port_state": "4 means active, 0 vanished; warns when an active port becomes inactive or vanishes",
        "port_rate": "an active port's rate in Gb/s; warns below the highest rate that this port has had",
    }

    def __init__(self, place: Place, root: Path = PORTS) -> None:
        self._place = place
        self._root = root
        self._rises = Rises()
        self._used: dict[str, _Port] = {}

    def start(self) -> None:
        if not self._ports():
            raise NotHereError(f"an InfiniBand or RoCE adapter in {self._root}")

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        paths = self._ports()
        for path in paths:
            yield from self._read(path)
        for device, port in list(self._used.items()):
            if port.path.exists():
                continue
            # Virtual functions come and go with other jobs' containers, and udev renames adapters.
            if port.virtual or any(_hardware(path) == port.hardware for path in paths):
                del self._used[device]
                yield self._signal("port_state", device, "info", VANISHED)
            else:
                yield self._signal("port_state", device, "warn", VANISHED, detail="the port has vanished")

    def _read(self, path: Path) -> Iterator[SignalSeen]:
        adapter = path.parent.parent
        device = f"{adapter.name}/{path.name}"
        state = _number(path / "state")
        if state == ACTIVE and device not in self._used:
            self._used[device] = _Port(path, _hardware(path), (adapter / "device" / "physfn").exists())
        port = self._used.get(device)
        unused = port is None and state is not None  # such a port may be down and count errors
        for kind, warn_increase in WARN_INCREASE.items():
            if (count := _number(path / "counters" / kind)) is not None:
                rose = self._rises.rose((device, kind), count) >= warn_increase
                yield self._signal(
                    kind, device, "warn" if rose and not unused else "info", count, counter=True
                )
        if state is not None:
            yield self._signal("port_state", device, "info" if unused or state == ACTIVE else "warn", state)
        # A port that is down reports a placeholder rate.
        if port is not None and state == ACTIVE and (rate := _number(path / "rate")):
            port.best_rate = max(port.best_rate, rate)
            if rate < port.best_rate:
                yield self._signal(
                    "port_rate", device, "warn", rate, detail=f"down from {port.best_rate:g} Gb/s"
                )
            else:
                yield self._signal("port_rate", device, "info", rate)

    def _ports(self) -> list[Path]:
        return sorted(self._root.glob("*/ports/*"))[:MAX_PORTS]

    def _signal(
        self, kind: str, device: str, severity: str, value: float, *, counter: bool = False, detail: str = ""
    ) -> SignalSeen:
        return SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=kind,
            severity=severity,
            device=device,
            value=value,
            counter=counter,
            detail=detail,
        )


def _hardware(port: Path) -> tuple[str, str]:
    return os.path.realpath(port.parent.parent / "device"), port.name


def _number(path: Path) -> float | None:
    """Return the number at the start of the file, as in "4: ACTIVE" or "2.5 Gb/sec (1X SDR)", or None."""
    try:
        found = _NUMBER.match(path.read_text())
    except (OSError, ValueError):
        return None
    return float(found[1]) if found else None
