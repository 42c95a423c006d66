"""Health source for the kernel log: NVIDIA Xid errors, and CPU and memory machine checks."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from keepstep.core.devices import GpuIdentity
from keepstep.core.events import SignalSeen
from keepstep.monitor.gpus import GPUS, bus_of, cards
from keepstep.monitor.readers import FileLines, KernelRing
from keepstep.monitor.source import NotHereError, Place

KMSG = Path("/dev/kmsg")
MAX_DETAIL = 500
APPLICATION_XIDS = frozenset({13, 31, 43, 45})

_XID = re.compile(
    r"NVRM: Xid \((?:PCI:)?([0-9a-fA-F]{4,8}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2}(?:\.\d)?)\): (\d{1,5})\b"
)
_MACHINE_CHECK = re.compile(r"Machine [Cc]heck (?:Exception|events logged)|Hardware Error|EDAC \S+: \d+ UE\b")


def severity_of_xid(code: int) -> str:
    """Return an Xid's severity. The policy decides how to respond."""
    return "warn" if code in APPLICATION_XIDS else "critical"


class KernelSource:
    """Reads the kernel log from `path`: /dev/kmsg or a log file, which is followed across rotation."""

    name = "kernel"
    needs = "permission to read /dev/kmsg or a kernel log file"
    kinds: Mapping[str, str] = {
        "xid": "NVIDIA Xid error codes, with the GPU's slot",
        "machine_check": "machine checks, hardware errors and uncorrectable memory errors",
    }
    interval_s = 1.0

    def __init__(self, place: Place, path: Path = KMSG, *, gpus: Path = GPUS) -> None:
        self._place = place
        self._path = path
        self._gpus = gpus
        self._lines: FileLines | KernelRing = KernelRing(path) if path == KMSG else FileLines(path)
        self._cards: dict[str, GpuIdentity] = {}

    def start(self) -> None:
        try:
            self._lines.open()
        except OSError as error:
            raise NotHereError(f"permission to read {self._path} ({error.strerror})") from None
        self._cards = {card.bus: card for card in cards(self._gpus)}

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        for line in self._lines.new():
            if (found := _XID.search(line)) is not None:
                code = int(found[2])
                yield self._signal("xid", severity_of_xid(code), line[found.start() :], found[1], code)
            elif _MACHINE_CHECK.search(line):
                yield self._signal("machine_check", "warn", line)

    def close(self) -> None:
        self._lines.close()

    def _signal(
        self, kind: str, severity: str, line: str, pci: str = "", code: int | None = None
    ) -> SignalSeen:
        card = self._cards.get(bus_of(pci)) if pci else None
        signal = SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=kind,
            severity=severity,
            device=pci if card is None else f"gpu{card.index}",
            code=code,
            detail="".join(c if c.isprintable() else " " for c in line)[:MAX_DETAIL],
        )
        return self._place.about(card, signal) if pci else signal
