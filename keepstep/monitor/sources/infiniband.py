"""Health source for InfiniBand and RoCE ports: link and symbol error counters from /sys.

A port carries the whole node's traffic, so its signals apply to the node. Missing counters are skipped.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from keepstep.core.events import SignalSeen
from keepstep.monitor.source import NotHereError, Place, Rises

PORTS = Path("/sys/class/infiniband")
MAX_PORTS = 128
ACTIVE = 4
# Increase between two readings that triggers a warning. A healthy link has a few symbol errors per hour.
WARN_INCREASE: Mapping[str, int] = {"link_downed": 1, "link_error_recovery": 1, "symbol_error": 10}


class InfinibandSource:
    """Monitors the ports of the adapters listed under `root`."""

    name = "infiniband"
    needs = "an InfiniBand or RoCE adapter in /sys/class/infiniband"
    interval_s = 10.0
    kinds: Mapping[str, str] = {
        "link_downed": "number of times the link went down; warns on an increase",
        "link_error_recovery": "number of link error recoveries; warns on an increase",
        "symbol_error": "number of symbol errors; warns on an increase of 10 between two readings",
        "port_state": "4 means active; warns when an active port becomes inactive",
    }

    def __init__(self, place: Place, root: Path = PORTS) -> None:
        self._place = place
        self._root = root
        self._rises = Rises()
        self._active: set[str] = set()

    def start(self) -> None:
        if not self._ports():
            raise NotHereError(f"an InfiniBand or RoCE adapter in {self._root}")

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        for port in self._ports():
            device = f"{port.parent.parent.name}/{port.name}"
            for kind, warn_increase in WARN_INCREASE.items():
                if (count := _number(port / "counters" / kind)) is not None:
                    rose = self._rises.rose((device, kind), count)
                    yield self._signal(
                        kind, device, "warn" if rose >= warn_increase else "info", count, counter=True
                    )
            if (state := _number(port / "state")) is not None:
                if state == ACTIVE:
                    self._active.add(device)
                lost = device in self._active and state != ACTIVE  # an unused port may be down
                yield self._signal("port_state", device, "warn" if lost else "info", state)

    def _ports(self) -> list[Path]:
        return sorted(self._root.glob("*/ports/*"))[:MAX_PORTS]

    def _signal(
        self, kind: str, device: str, severity: str, value: float, *, counter: bool = False
    ) -> SignalSeen:
        return SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=kind,
            severity=severity,
            device=device,
            value=value,
            counter=counter,
        )


def _number(path: Path) -> float | None:
    """Return the number at the start of the file, as in "4: ACTIVE", or None."""
    try:
        return float(int(path.read_text().split(":")[0]))
    except (OSError, ValueError):
        return None
