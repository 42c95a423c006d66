"""Joins the two ends' reports into directions, and computes each direction's delay, loss and corruption."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from keepstep.core.network.clocks import ClockEstimate
from keepstep.monitor.network.messages import FLOWS_PER_PAIR, Inbound, Outbound, Report

# A direction's delay without a queue is remembered for one to two periods of this many windows.
FLOOR_WINDOWS = 150
_NO_PROBES = (0,) * FLOWS_PER_PAIR


@dataclass(frozen=True, slots=True, kw_only=True)
class Direction:
    """The probes from one host to another in one window. Counts are by flow, and zero if they are unusable.

    Attributes:
        lost: Probes that never arrived. It excludes `corrupt`.
        excess_ns: As in `inbound`, but None if either clock was stepped.
        base_ns: Added to an excess, it gives the one-way delay. None without estimates of both clocks.
        bound_ns: The largest possible error of `base_ns`.
    """

    source: str
    target: str
    inbound: Inbound
    sent: tuple[int, ...]
    lost: tuple[int, ...]
    corrupt: tuple[int, ...]
    excess_ns: tuple[int, int, int] | None
    base_ns: int | None
    bound_ns: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class MatrixCell:
    """One entry of the matrix document. None stands for a value that could not be measured."""

    source: str
    target: str
    sent: int
    lost: int
    corrupt: int
    loss: float | None
    corruption: float | None
    min_ns: int | None
    p50_ns: int | None
    p99_ns: int | None
    bound_ns: int | None
    queueing_ns: int | None


def join_reports(reports: Mapping[str, Report], clocks: Mapping[str, ClockEstimate]) -> Iterator[Direction]:
    """Yield the directions that both ends report on. All reports must be of the same window.

    A host that is silent, has restarted or did not expect the probes therefore never looks like loss.
    """
    inbounds = {(one.peer, target): one for target, report in reports.items() for one in report.inbound}
    for source, sender in sorted(reports.items()):
        for outbound in sender.outbound:
            inbound = inbounds.get((source, outbound.peer))
            if inbound is None or outbound.peer == source:
                continue
            receiver = reports[outbound.peer]
            ends = (sender.endpoint.incarnation, receiver.endpoint.incarnation)
            if (inbound.incarnation, outbound.incarnation) == ends:
                yield _join(sender, outbound, receiver, inbound, clocks)


def _join(
    sender: Report,
    outbound: Outbound,
    receiver: Report,
    inbound: Inbound,
    clocks: Mapping[str, ClockEstimate],
) -> Direction:
    source, target = inbound.peer, outbound.peer
    sent = lost = corrupt = _NO_PROBES
    if not receiver.overflowed:
        sent = outbound.sent
        if sent != inbound.received:
            missing = [max(0, out - back) for out, back in zip(sent, inbound.received, strict=True)]
            # Damaged packets cannot be authenticated, so only those that are missing are believed.
            corrupt = tuple(map(min, missing, inbound.corrupt))
            lost = tuple(gone - damaged for gone, damaged in zip(missing, corrupt, strict=True))
    excess_ns = None if sender.stepped or receiver.stepped else inbound.excess_ns
    base_ns = bound_ns = None
    if excess_ns is not None and inbound.line is not None and source in clocks and target in clocks:
        sent_ns, transit_ns = inbound.line
        at_ns = clocks[source].to_reference(sent_ns)
        base_ns = transit_ns - (clocks[target].offset_at(at_ns) - clocks[source].offset_at(at_ns))
        bound_ns = clocks[source].bound_at(at_ns) + clocks[target].bound_at(at_ns)
    return Direction(
        source=source,
        target=target,
        inbound=inbound,
        sent=sent,
        lost=lost,
        corrupt=corrupt,
        excess_ns=excess_ns,
        base_ns=base_ns,
        bound_ns=bound_ns,
    )


class Matrix:
    """Computes the cells. It remembers earlier delays, because a queue may stand for a whole window."""

    def __init__(self) -> None:
        self._windows = 0
        self._floors_ns: dict[tuple[str, str], int] = {}
        self._older_floors_ns: dict[tuple[str, str], int] = {}

    def update(self, directions: Iterable[Direction]) -> list[MatrixCell]:
        self._windows += 1
        if self._windows % FLOOR_WINDOWS == 0:
            self._floors_ns, self._older_floors_ns = {}, self._floors_ns
        return [self._cell(direction) for direction in directions]

    def _cell(self, direction: Direction) -> MatrixCell:
        sent, lost, corrupt = sum(direction.sent), sum(direction.lost), sum(direction.corrupt)
        min_ns = p50_ns = p99_ns = queueing_ns = None
        if (excess_ns := direction.excess_ns) is not None:
            queueing_ns = max(0, excess_ns[1] - excess_ns[0])
            if direction.base_ns is not None and direction.bound_ns is not None:
                # A clock error within the bound can make a short delay negative.
                min_ns, p50_ns, p99_ns = (max(0, direction.base_ns + one) for one in excess_ns)
                # Adding the bound keeps a poor clock estimate from looking like a queue later.
                floor_ns = self._floor_ns((direction.source, direction.target), min_ns + direction.bound_ns)
                queueing_ns = max(queueing_ns, p50_ns - floor_ns)
        return MatrixCell(
            source=direction.source,
            target=direction.target,
            sent=sent,
            lost=lost,
            corrupt=corrupt,
            loss=lost / sent if sent else None,
            corruption=corrupt / sent if sent else None,
            min_ns=min_ns,
            p50_ns=p50_ns,
            p99_ns=p99_ns,
            bound_ns=direction.bound_ns,
            queueing_ns=queueing_ns,
        )

    def _floor_ns(self, pair: tuple[str, str], delay_ns: int) -> int:
        floor_ns = self._floors_ns[pair] = min(delay_ns, self._floors_ns.get(pair, delay_ns))
        return min(floor_ns, self._older_floors_ns.get(pair, floor_ns))
