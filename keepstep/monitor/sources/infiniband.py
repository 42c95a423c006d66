"""Health source for InfiniBand and RoCE ports: state, rate, errors, retransmissions and congestion from /sys.

Signals apply to the whole node. Missing counters are skipped. `core.detection.ports` compares the nodes.
"""

from __future__ import annotations

import os
import re
import statistics
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.core.detection import ports
from keepstep.core.devices import GpuIdentity, slot_of
from keepstep.core.events import OTHERS, SignalSeen
from keepstep.inputs.nccl import nccl_settings
from keepstep.monitor.gpus import cards
from keepstep.monitor.source import NotHereError, Place, Rises, judged, one_line
from keepstep.monitor.sources.rdma_ports import RdmaPort, read_attribute, unused_ports
from keepstep.system.paths import exists

PORTS = Path("/sys/class/infiniband")
ACTIVE = 4
VANISHED = 0  # the kernel reports no port in this state
# Increase between two readings that triggers a warning. A healthy link has a few symbol errors per hour.
WARN_INCREASE: Mapping[str, int] = {"link_downed": 1, "link_error_recovery": 1, "symbol_error": 10}
MILLION = 1e6
BUSY_PACKETS = 10_000  # between two readings; management traffic stays far below this
# By kind, the increase per million packets that triggers a warning, and the counters that are added up.
PER_MILLION: Mapping[str, tuple[float, tuple[str, ...]]] = {
    ports.ERRORS: (10.0, ("port_rcv_errors", "local_link_integrity_errors", "rx_crc_errors")),
    ports.RETRANSMITS: (
        100.0,
        (
            *("packet_seq_err", "out_of_sequence", "implied_nak_seq_err", "local_ack_timeout_err"),
            *("roce_adp_retrans", "rx_icrc_encapsulated", "port_xmit_discards"),
            *("port_rcv_remote_physical_errors", "excessive_buffer_overrun_errors"),
        ),
    ),
    ports.CONGESTION: (1e4, ("np_cnp_sent", "rp_cnp_handled", "np_ecn_marked_roce_packets")),
    ports.XMIT_WAIT: (1e7, ("port_xmit_wait",)),
}
_PACKETS = ("port_xmit_packets", "port_rcv_packets")
# InfiniBand's counters stop at their maximum instead of wrapping around.
_MAXIMUM = {
    **dict.fromkeys(("local_link_integrity_errors", "excessive_buffer_overrun_errors"), 0xF),
    **dict.fromkeys(("link_downed", "link_error_recovery"), 0xFF),
    **dict.fromkeys(("symbol_error", "port_rcv_errors"), 0xFFFF),
    **dict.fromkeys(("port_xmit_discards", "port_rcv_remote_physical_errors"), 0xFFFF),
    **dict.fromkeys(("port_xmit_wait", *_PACKETS), 0xFFFFFFFF),
}
_SATURATED = "has stopped at its maximum: reset it with perfquery -R"
_NUMBER = re.compile(r"\s*(\d{1,20}(?:\.\d+)?)(?![\w.])")


class InfinibandSource:
    """Monitors the ports of the adapters listed under `root`. `environ` is the workers' environment."""

    name = ports.SOURCE
    needs = "an InfiniBand or RoCE adapter in /sys/class/infiniband"
    interval_s = 10.0
    kinds: Mapping[str, str] = {
        "link_downed": "number of times the link went down; warns on an increase",
        "link_error_recovery": "number of link error recoveries; warns on an increase",
        "symbol_error": "number of symbol errors; warns on an increase of 10 between two readings",
        ports.STATE: "4 means active, 0 vanished; warns when an active port becomes inactive or vanishes",
        ports.RATE: "rate in Gb/s; warns below its own earlier rate, its siblings' or its rail's",
        ports.BUSY: "1 if the port has carried 10,000 packets since the last reading; display only",
        ports.ERRORS: "damaged packets received, per million packets",
        ports.RETRANSMITS: "retransmissions, timeouts and discards per million packets",
        ports.CONGESTION: "RoCE congestion marks and notifications per million packets",
        ports.XMIT_WAIT: "ticks spent waiting to send, per million packets",
        "counter_saturated": "warns when a counter of damaged packets reaches its maximum",
        ports.SWITCH: "number of affected nodes if most of the job's ports on a switch fail; needs a topology",
    }

    def __init__(self, place: Place, root: Path = PORTS, environ: Mapping[str, str] = os.environ) -> None:
        self._place = place
        self._root = root
        self._environ = environ
        self._settings: Mapping[str, str] = {}
        self._gpu_paths: dict[GpuIdentity, Path] = {}
        self._rises = Rises()
        self._ports: dict[str, RdmaPort] = {}

    def start(self) -> None:
        if not self._paths():
            raise NotHereError(f"an InfiniBand or RoCE adapter in {self._root}")
        self._settings = {**self._environ, **nccl_settings(self._environ)}
        self._gpu_paths = {
            card: (self._root.parent.parent / f"bus/pci/devices/{card.bus}.0").resolve() for card in cards()
        }

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        signals = [signal for path in self._paths() for signal in self._read(path)]
        signals += self._vanished()
        gpus = [
            path
            for card, path in self._gpu_paths.items()
            if slot_of(card, self._place.slots, self._place.visible)[1] != OTHERS
        ]
        unused = unused_ports(list(self._ports.values()), gpus, self._place.slots, self._settings)
        for signal in signals:
            if signal.device not in unused:
                yield self._beside_siblings(signal) if signal.kind == ports.RATE else signal
                continue
            whose, why = unused[signal.device]
            detail = "; ".join(filter(None, (signal.detail, "" if signal.severity == "info" else why)))
            severity = "info" if whose == OTHERS else signal.severity
            yield replace(signal, whose=whose, severity=severity, detail=one_line(detail))

    def _vanished(self) -> Iterator[SignalSeen]:
        gone = [port for port in self._ports.values() if not exists(port.path)]
        present = {(port.pci, port.path.name) for port in self._ports.values() if port not in gone}
        for port in gone:
            # Virtual functions come and go with other jobs' containers, and udev renames adapters.
            if not port.was_active or port.is_virtual or (port.pci, port.path.name) in present:
                del self._ports[port.name]
                yield self._signal(ports.STATE, port, "info", VANISHED)
            else:
                yield self._signal(ports.STATE, port, "warn", VANISHED, detail="the port has vanished")

    def _read(self, path: Path) -> Iterator[SignalSeen]:
        state = _number(path / "state")
        port = self._ports.get(f"{path.parent.parent.name}/{path.name}")
        if port is None or not port.was_active:
            port = RdmaPort(path)
            port.was_active = state == ACTIVE
            self._ports[port.name] = port
        unplugged = not port.was_active and state is not None  # such a port may count errors
        for kind, warn_increase in WARN_INCREASE.items():
            if (count := _number(path / "counters" / kind)) is not None:
                increase = self._rises.rose((port.name, kind), count)
                severity = "info" if unplugged else judged(increase, warn_increase)
                detail = f"the counter {_SATURATED}" if count == _MAXIMUM[kind] else ""
                yield self._signal(kind, port, severity, count, counter=True, detail=detail)
        if state is not None:
            severity = "info" if unplugged or state == ACTIVE else "warn"
            yield self._signal(ports.STATE, port, severity, state, detail=port.guid and f"GUID 0x{port.guid}")
        if unplugged:
            yield self._signal(ports.RATE, port, "info", 0, detail="the port has never been active")
            return
        # A port that is down reports a placeholder rate.
        if state == ACTIVE and (rate := _number(path / "rate")):
            port.best_rate = max(port.best_rate, rate)
            detail = f"down from {port.best_rate:g} Gb/s" if rate < port.best_rate else ""
            yield self._signal(ports.RATE, port, "warn" if detail else "info", rate, detail=detail)
        yield from self._traffic(port)

    def _traffic(self, port: RdmaPort) -> Iterator[SignalSeen]:
        increases, saturated = self._increases(port, _PACKETS)
        packets = sum(increases.values())
        if increases and not saturated:
            yield self._signal(ports.BUSY, port, "info", packets >= BUSY_PACKETS)
        for kind, (threshold, names) in PER_MILLION.items():
            increases, saturated = self._increases(port, names)
            if not increases:
                continue
            # A few events on a quiet port are not a high rate.
            value = round(sum(increases.values()) * MILLION / max(packets, MILLION), 1)
            notes = [f"{name} +{increase:.0f}" for name, increase in increases.items() if increase]
            detail = one_line(", ".join([*notes, *(f"{name} {_SATURATED}" for name in saturated)]))
            limit = None if saturated else threshold
            yield self._signal(kind, port, judged(value, threshold), value, limit=limit, detail=detail)
            # A very bad link fills its counter before the errors have lasted long enough for a drain.
            if kind == ports.ERRORS and any(increases[name] for name in saturated):
                yield self._signal("counter_saturated", port, "warn", len(saturated), detail=detail)

    def _increases(self, port: RdmaPort, names: tuple[str, ...]) -> tuple[dict[str, float], list[str]]:
        """Return the increase of each counter that the port has, and the counters that cannot rise further."""
        folders = [port.path / "counters", port.path / "hw_counters"]
        folders += [interface / "statistics" for interface in port.interfaces[:1]]
        increases, saturated = {}, []
        for name in names:
            counts = (_number(folder / name) for folder in folders)
            if (count := next((count for count in counts if count is not None), None)) is not None:
                increases[name] = self._rises.rose((port.name, name), count)
                if count == _MAXIMUM.get(name):
                    saturated.append(name)
        return increases, saturated

    def _beside_siblings(self, rate: SignalSeen) -> SignalSeen:
        """Warn if most adapters of the same model are faster."""
        if rate.severity != "info" or not rate.value or (own := self._ports.get(rate.device)) is None:
            return rate
        alike = [port for port in self._ports.values() if (port.board, port.layer) == (own.board, own.layer)]
        usual = statistics.median_low(port.best_rate for port in alike if port.best_rate)
        if rate.value >= usual:
            return rate
        return replace(rate, severity="warn", detail=f"{usual:g} Gb/s on the node's other ports")

    def _paths(self) -> list[Path]:
        return sorted(self._root.glob("*/ports/*"))[: ports.MAX_PORTS]

    def _signal(self, kind: str, port: RdmaPort, severity: str, value: float, **more: Any) -> SignalSeen:
        return SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=kind,
            severity=severity,
            device=port.name,
            value=float(value),
            **more,
        )


def _number(path: Path) -> float | None:
    """Return the number at the start of the file, as in "4: ACTIVE" or "2.5 Gb/sec (1X SDR)", or None."""
    found = _NUMBER.match(read_attribute(path))
    return float(found[1]) if found else None
