"""Health source for the kernel log: NVIDIA GPU and NVSwitch errors, and CPU and memory machine checks."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from keepstep.core.devices import GpuIdentity
from keepstep.core.events import SignalSeen
from keepstep.core.policy.engine import insert_bounded
from keepstep.core.policy.health_report import MAX_DETAIL
from keepstep.core.policy.xids import OFF_THE_BUS, SXID_FABRIC, severity_of_xid
from keepstep.monitor.gpus import GPUS, bus_of, cards
from keepstep.monitor.readers import FileLines, KernelRing
from keepstep.monitor.source import NotHereError, Place

KMSG = Path("/dev/kmsg")
MAX_CONTINUATION_LINES = 3  # of a driver message, after the line that names the GPU

_PCI = r"(?:PCI:)?(?P<pci>(?:[0-9a-fA-F]{4,8}:)?[0-9a-fA-F]{2}:[0-9a-fA-F]{2}(?:\.\d)?)"
# With MIG, the instance follows the address: "(PCI:0000:3b:00 GPU-I:05)".
_XID = re.compile(rf"NVRM: Xid \({_PCI}(?: [^)]{{0,40}})?\): (?P<code>\d{{1,5}})\b")
_SXID = re.compile(
    rf"(?:nvidia-(?P<switch>nvswitch\d+):? )?SXid \({_PCI}\): (?P<code>\d{{1,6}})\b,?\s*"
    r"(?P<fatality>(?i:(?:non-?)?fatal)\b)?"
)
_NAMED_GPU = re.compile(rf"NVRM:\s+(?P<opening>The NVIDIA )?GPU (?:at )?{_PCI}")
_OFF_THE_BUS = "fallen off the bus"
# How /dev/kmsg and rsyslog write the line breaks within one message.
_LINE_BREAK = re.compile(r"(?:\\x0a|#012)\s*(?:NVRM:\s*)?")
_MACHINE_CHECK = re.compile(r"Machine [Cc]heck (?:Exception|events logged)|Hardware Error|EDAC \S+: \d+ UE\b")


class KernelSource:
    """Reads the kernel log from `path`: /dev/kmsg or a log file, which is followed across rotation."""

    name = "kernel"
    needs = "permission to read /dev/kmsg or a kernel log file"
    kinds: Mapping[str, str] = {
        "xid": "NVIDIA Xid error codes, with the GPU's slot; a GPU that has fallen off the bus is 79",
        "sxid": "NVSwitch error codes; critical if fatal",
        "machine_check": "machine checks, hardware errors and uncorrectable memory errors",
    }
    interval_s = 1.0

    def __init__(self, place: Place, path: Path = KMSG, *, gpus: Path = GPUS) -> None:
        self._place = place
        self._path = path
        self._gpus = gpus
        self._lines: FileLines | KernelRing = KernelRing(path) if path == KMSG else FileLines(path)
        self._cards: dict[str, GpuIdentity] = {}
        self._message: list[str] = []  # the lines so far of a driver message that names a GPU and continues
        self._last_codes: dict[str, int] = {}  # by bus: the Xid or SXid that further lines may repeat

    def start(self) -> None:
        try:
            self._lines.open()
        except OSError as error:
            raise NotHereError(f"permission to read {self._path} ({error.strerror})") from None
        self._cards = {card.bus: card for card in cards(self._gpus)}

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        for line in self._lines.new():
            if (signal := self._read(line)) is not None:
                yield signal

    def close(self) -> None:
        self._lines.close()

    def _read(self, line: str) -> SignalSeen | None:
        if (found := _XID.search(line)) is not None:
            insert_bounded(self._last_codes, _bus(found["pci"]), int(found["code"]))
            return self._xid(int(found["code"]), line[found.start() :], found["pci"])
        if (found := _SXID.search(line)) is not None:
            return self._sxid(found, line[found.start() :])
        if (start := line.find("NVRM:")) >= 0:
            return self._driver_message(_LINE_BREAK.sub(" ", line[start:]).strip())
        return self._signal("machine_check", "warn", line) if _MACHINE_CHECK.search(line) else None

    def _driver_message(self, text: str) -> SignalSeen | None:
        """Report a GPU that has fallen off the bus as Xid 79. An earlier line may have named the GPU."""
        named = _NAMED_GPU.match(text)
        if named is not None and named["opening"]:
            self._message = [text]
        elif named is None and self._message:
            self._message.append(text.removeprefix("NVRM:").strip())
            text = " ".join(self._message)
            named = _NAMED_GPU.match(text)
        lost = _OFF_THE_BUS in text
        ended = text.endswith(".") or len(self._message) > MAX_CONTINUATION_LINES
        if named is not None and named["opening"] and (lost or ended):
            self._message = []
        if not lost:
            return None
        pci = "" if named is None else named["pci"]
        if pci and self._last_codes.pop(_bus(pci), None) == OFF_THE_BUS:
            return None  # the driver follows Xid 79 with this line
        return self._xid(OFF_THE_BUS, text, pci)

    def _xid(self, code: int, text: str, pci: str) -> SignalSeen:
        card = self._cards.get(_bus(pci)) if pci else None
        device = pci if card is None else f"gpu{card.index}"
        return self._place.about(card, self._signal("xid", severity_of_xid(code, text), text, device, code))

    def _sxid(self, found: re.Match[str], text: str) -> SignalSeen | None:
        """Report an NVSwitch error for the whole node, without the lines of register values that follow it."""
        bus, code, fatality = _bus(found["pci"]), int(found["code"]), found["fatality"]
        follows = found.string.startswith(("Severity ", "Data "), found.end())
        if follows and self._last_codes.get(bus) == code:
            return None
        insert_bounded(self._last_codes, bus, code)
        fatal = fatality.lower() == "fatal" if fatality else code in SXID_FABRIC and not follows
        return self._signal(
            "sxid", "critical" if fatal else "warn", text, found["switch"] or found["pci"], code
        )

    def _signal(
        self, kind: str, severity: str, text: str, device: str = "", code: int | None = None
    ) -> SignalSeen:
        return SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=kind,
            severity=severity,
            device=device,
            code=code,
            detail="".join(c if c.isprintable() else " " for c in text[:MAX_DETAIL]),
        )


def _bus(pci: str) -> str:
    return bus_of(pci if pci.count(":") == 2 else f"0000:{pci}")
