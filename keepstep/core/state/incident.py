"""One failure from its first evidence to the resumption, with what it cost.

It counts and words; it decides nothing.

How long each member took to come back from a failure. Tens of thousands tell it at once, and a few are asked about.

So what was told is kept as it came, and put together for those few only.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.events import NodeRecoveryPlanned, StateReceived
from keepstep.core.types import Course, Generation


@dataclass(slots=True)
class MemberTimes:
    """Of one recovery. Moments are seconds since its generation was announced, and never go back."""

    _told: dict[int, None] = field(default_factory=dict)  # in the order in which they were first heard
    _verdicts: list[tuple[Collection[int], Mapping[int, float], Mapping[int, float], float]] = field(
        default_factory=list
    )
    _received: dict[int, dict[str, Any]] = field(default_factory=dict)
    _resumed: list[tuple[Mapping[int, int], float]] = field(default_factory=list)

    def voted(
        self,
        workers: Collection[int],
        connect_s: Mapping[int, float],
        vote_s: Mapping[int, float],
        at_s: float,
    ) -> None:
        """`workers`: those of the two maps that count."""
        self._told.update(dict.fromkeys(workers))
        self._verdicts.append((set(workers), connect_s, vote_s, at_s))

    def received(self, worker: int, facts: dict[str, Any]) -> None:
        """A replacement has its state."""
        self._told[worker] = None
        self._received.setdefault(worker, {}).update(facts)

    def resumed(self, ranks: Mapping[int, int], at_s: float) -> None:
        """Worker -> rank."""
        self._told.update(dict.fromkeys(ranks))
        self._resumed.append((ranks, at_s))

    def slowest(self, count: int) -> list[dict[str, Any]]:
        """So many members: who received state, then who took longest to resume, with all that they told."""
        last, since_s = dict[int, float](), 0.0
        for ranks, at_s in reversed(self._resumed):
            if len(last) >= count and at_s < since_s and last.keys() >= self._received.keys():
                break
            since_s = at_s
            for worker in ranks:  # in place: thousands may have resumed one by one at the same moment
                last.setdefault(worker, at_s)
        asked = self._received.keys() | last.keys() if len(last) >= count else self._told.keys()
        found = heapq.nlargest(
            count,
            [worker for worker in self._told if worker in asked],
            key=lambda worker: (worker in self._received, last.get(worker, -1.0)),
        )
        return [{"worker": worker, **self._of(worker)} for worker in found]

    def _of(self, worker: int) -> dict[str, Any]:
        told: dict[str, Any] = {}
        for workers, connect_s, vote_s, at_s in self._verdicts:
            if worker in workers:
                told |= {"connect_s": connect_s[worker], "vote_s": vote_s.get(worker, 0.0), "voted_s": at_s}
        told |= self._received.get(worker, {})
        for ranks, at_s in self._resumed:
            if worker in ranks:
                told |= {"rank": ranks[worker], "resumed_s": at_s}
        return told


CAUSES = ("death", "suspicion", "hardware", "node", "complaint", "migration")
WITHOUT_LOSS = ("complaint", "migration")  # every rank still has its player
KEPT_MEMBERS = 16  # members whose own times are kept: who received state, then the slowest
RESOLUTIONS = (
    "rebuilt",
    "moved",
    "same_map",
    "restarted_in_setup",
    "rollback",
    "unresolved",
    "after_training",
    "observed",
    "unprotected",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Victim:
    """A member that was lost, and why; `reason` is a whole sentence for the human.

    `status`: of its process, as in subprocess; None: it was given up before it ended, or nobody saw it end.
    `lost_s`: the first trace of it, of the caller's clock; None: nothing happened to it, or nobody knows.
    """

    worker: int
    rank: int
    node: str
    cause: str
    reason: str
    step: int = 0
    status: int | None = None
    lost_s: float | None = None


@dataclass(slots=True, kw_only=True)
class Incident:
    """Times are of the caller's clock, in seconds; phases last from one mark to the next."""

    number: int
    cause: str
    reason: str
    opened_s: float
    first_evidence_s: float
    victims: list[Victim] = field(default_factory=list)
    evidence: dict[str, Any] = field(default_factory=dict)
    generations: list[int] = field(default_factory=list)
    replacements: dict[int, int] = field(default_factory=dict)
    resolution: str = ""
    announced_s: float | None = None
    closed_s: float | None = None
    connect_s: float = 0.0
    vote_s: float = 0.0
    transfer_s: float = 0.0
    transfer_bytes: int = 0
    received: set[tuple[int, int]] = field(
        default_factory=set
    )  # (generation, worker): told again it counts once
    target: int | None = None
    verdict: str = ""
    steps_lost: int = 0
    steps_recomputed: int = 0
    bit_exact: bool = True
    inexact_reason: str = ""
    would: dict[str, Any] = field(default_factory=dict)  # mode observe: what was not done
    published_then: int | None = None  # what all ranks held when the first of them had come back
    members: MemberTimes = field(default_factory=MemberTimes)

    def lose(self, victim: Victim, *, played: bool) -> None:
        """A member more was lost. Once one is that `played` its rank, a planned move or a complaint is its death's."""
        if any(known.worker == victim.worker for known in self.victims):
            return
        if played and self.cause in WITHOUT_LOSS:
            self.cause, self.reason = victim.cause, victim.reason
            self.victims.insert(0, victim)
        else:
            self.victims.append(victim)

    def decide(self, generation: Generation, replacements: Mapping[int, int], now_s: float) -> None:
        """A generation was announced for it; what an earlier one had measured is part of deciding now."""
        self.generations.append(generation.number)
        self.replacements.update(replacements)
        self.announced_s = now_s
        self.connect_s = self.vote_s = self.transfer_s = 0.0
        self.members = MemberTimes()
        self.published_then = None
        if self.resolution in ("", "same_map", "moved"):
            calm = "moved" if self.cause == "migration" and generation.donors else "same_map"
            self.resolution = calm if self.cause in WITHOUT_LOSS else "rebuilt"

    def learn_verdict(self, event: NodeRecoveryPlanned, workers: Sequence[int], now_s: float) -> None:
        """`workers`: those of the event that count, at least one."""
        self.connect_s = max(self.connect_s, *map(event.connected_s.__getitem__, workers))
        self.vote_s = max(self.vote_s, *(event.voted_s.get(worker, 0.0) for worker in workers))
        self.members.voted(workers, event.connected_s, event.voted_s, self._since_announced(now_s))
        self.target, self.verdict = event.target, event.reason
        again = event.recomputed if event.recomputed is not None else int(event.course == Course.KEEP)
        self.steps_recomputed = max(self.steps_recomputed, again)
        self.bit_exact = self.bit_exact and event.bit_exact

    def learn_transfer(self, event: StateReceived, now_s: float) -> None:
        self.transfer_s = max(self.transfer_s, event.transfer_s)
        if (event.generation, event.worker) not in self.received:
            self.received.add((event.generation, event.worker))
            self.transfer_bytes += event.bytes
            told = {"transfer_s": event.transfer_s, "received_s": self._since_announced(now_s)}
            self.members.received(event.worker, told | {"bytes": event.bytes, "sources": list(event.sources)})
        self.bit_exact = self.bit_exact and event.bit_exact

    def mark_inexact(self, reason: str) -> None:
        """Withhold the bit-exact label. The first reason is kept."""
        self.bit_exact, self.inexact_reason = False, self.inexact_reason or reason

    def learn_resumed(self, ranks: Mapping[int, int], now_s: float) -> None:
        """Members are back in their steps: worker -> rank."""
        self.members.resumed(ranks, self._since_announced(now_s))

    def _since_announced(self, now_s: float) -> float:
        """When something was heard of a member, counted from the announcement."""
        return 0.0 if self.announced_s is None else now_s - self.announced_s

    def close(self, now_s: float, resolution: str | None = None) -> None:
        self.closed_s = now_s
        self.resolution = resolution or self.resolution or "unresolved"
        if self.resolution == "rollback":
            self.bit_exact = False

    def phases_s(self) -> dict[str, float]:
        """Seconds of each phase; together they make the whole time once the incident is closed.

        Connect, vote and transfer are each the slowest member's. They need not be one member's, and of a planned
        move they began before the switch: what would reach beyond the end is cut.
        """
        detect = max(0.0, self.opened_s - self.first_evidence_s)
        decide = 0.0 if self.announced_s is None else self.announced_s - self.opened_s
        told = {"connect": self.connect_s, "vote": self.vote_s, "transfer": self.transfer_s}
        left = 0.0
        if self.closed_s is not None and self.announced_s is not None:
            left = self.closed_s - self.announced_s
            for name, seconds in told.items():
                told[name] = min(seconds, left)
                left -= told[name]
        return {"detect": detect, "decide": decide, **told, "resume": left}

    def total_s(self) -> float | None:
        """From the first evidence to the resumption; None while it is open."""
        return None if self.closed_s is None else self.closed_s - min(self.opened_s, self.first_evidence_s)

    def body(self) -> dict[str, Any]:
        """What the ledger keeps and commands show, as JSON takes it."""
        first = self.victims[0] if self.victims else None
        return {
            "number": self.number,
            "cause": self.cause,
            "reason": self.reason,
            "worker": first.worker if first else None,
            "rank": first.rank if first else None,
            "node": first.node if first else None,
            "victims": [
                {
                    "worker": victim.worker,
                    "rank": victim.rank,
                    "node": victim.node,
                    "cause": victim.cause,
                    "reason": victim.reason,
                    "step": victim.step,
                    "status": victim.status,
                    "lost_s": victim.lost_s,
                }
                for victim in self.victims
            ],
            "evidence": dict(self.evidence),
            "opened_s": self.opened_s,
            "first_evidence_s": self.first_evidence_s,
            "closed_s": self.closed_s,
            "generations": list(self.generations),
            "replacements": {str(rank): worker for rank, worker in sorted(self.replacements.items())},
            "target": self.target,
            "verdict": self.verdict,
            "phases_s": self.phases_s(),
            "total_s": self.total_s(),
            "transfer_bytes": self.transfer_bytes,
            "steps_lost": self.steps_lost,
            "steps_recomputed": self.steps_recomputed,
            "bit_exact": self.bit_exact,
            **({"inexact_reason": self.inexact_reason} if self.inexact_reason else {}),
            "resolution": self.resolution,
            **({"would": dict(self.would)} if self.would else {}),
            "members": self.members.slowest(KEPT_MEMBERS) if self.closed_s is not None else [],
        }


def incident_from_body(body: Mapping[str, Any], clock_shift_s: float = 0.0) -> Incident:
    """An open incident, as `Incident.body` told it. `clock_shift_s`: this clock less the one that it was dated by.

    What its members had reported of the recovery under way they say again.
    """
    opened_s = float(body["opened_s"]) + clock_shift_s
    generations = [int(number) for number in body["generations"]]
    return Incident(
        number=int(body["number"]),
        cause=str(body["cause"]),
        reason=str(body["reason"]),
        opened_s=opened_s,
        first_evidence_s=float(body["first_evidence_s"]) + clock_shift_s,
        victims=[_victim_from_body(victim, clock_shift_s) for victim in body["victims"]],
        evidence=dict(body["evidence"]),
        generations=generations,
        replacements={int(rank): int(worker) for rank, worker in body["replacements"].items()},
        resolution=str(body["resolution"]),
        announced_s=opened_s + float(body["phases_s"]["decide"]) if generations else None,
        steps_lost=int(body["steps_lost"]),
        steps_recomputed=int(body["steps_recomputed"]),
        bit_exact=bool(body["bit_exact"]),
        inexact_reason=str(body.get("inexact_reason", "")),
    )


def _victim_from_body(body: Mapping[str, Any], clock_shift_s: float) -> Victim:
    lost_s = body.get("lost_s")
    return Victim(**{**body, "lost_s": None if lost_s is None else float(lost_s) + clock_shift_s})
