"""InfiniBand and RoCE ports as the kernel counts them in /sys: links that go down, recover, or garble symbols.

A port carries the whole node's traffic: what it says is about the node. What a port does not count is left out.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from keepstep.core.events import SignalSeen
from keepstep.monitor.source import NotHereError, Place, Rises

PORTS = Path("/sys/class/infiniband")
MAX_PORTS = 128
ACTIVE = 4
# By how much each must rise between two readings to be loud; a good link garbles a few symbols an hour.
LOUD: Mapping[str, int] = {"link_downed": 1, "link_error_recovery": 1, "symbol_error": 10}


class InfinibandSource:
    """`root`: where the adapters are listed."""

    name = "infiniband"
    needs = "an InfiniBand or RoCE adapter in /sys/class/infiniband"
    interval_s = 10.0
    kinds: Mapping[str, str] = {
        "link_downed": "times that the link went down; warn: a new one",
        "link_error_recovery": "times that the link had to recover; warn: a new one",
        "symbol_error": "garbled symbols; warn: 10 new ones between two readings",
        "port_state": "4: active; warn: a port that was active is not",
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
        """Nothing stays open."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        for port in self._ports():
            device = f"{port.parent.parent.name}/{port.name}"
            for kind, loud in LOUD.items():
                if (count := _number(port / "counters" / kind)) is not None:
                    rose = self._rises.rose((device, kind), count)
                    yield self._signal(kind, device, "warn" if rose >= loud else "info", count, counter=True)
            if (state := _number(port / "state")) is not None:
                if state == ACTIVE:
                    self._active.add(device)
                lost = device in self._active and state != ACTIVE  # one that was never used may be down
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
    """The number that the file begins with ("4: ACTIVE"); None: it has none."""
    try:
        return float(int(path.read_text().split(":")[0]))
    except (OSError, ValueError):
        return None
