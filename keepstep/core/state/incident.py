"""The record of one failure, from first evidence until training resumes, with its timings and cost."""

from __future__ import annotations

import heapq
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.events import NodeRecoveryPlanned, RecoveryAssumed, StateReceived
from keepstep.core.repeated_step import (
    UNREPEATABLE_SCRIPT,
    StepComparison,
    differs_clearly,
    summarize_comparisons,
    why_not_bit_exact,
)
from keepstep.core.types import Course, Generation

# A key of the evidence: the directory from which the restarted script had to load its own checkpoint.
SCRIPT_SAVES = "script_saves"


@dataclass(slots=True)
class MemberTimes:
    """Per-member timings of one recovery, in seconds since its generation was announced.

    Tens of thousands of members report at once and only a few are queried, so reports are stored as they
    arrive and merged on demand. Times never decrease.
    """

    _reported: dict[int, None] = field(default_factory=dict)  # in order of first report
    _votes: list[tuple[Collection[int], Mapping[int, float], Mapping[int, float], float]] = field(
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
        """Record vote timings. Only the entries for `workers` in the two mappings are used."""
        self._reported.update(dict.fromkeys(workers))
        self._votes.append((set(workers), connect_s, vote_s, at_s))

    def received(self, worker: int, facts: dict[str, Any]) -> None:
        """Record that a replacement has received its state."""
        self._reported[worker] = None
        self._received.setdefault(worker, {}).update(facts)

    def resumed(self, ranks: Mapping[int, int], at_s: float) -> None:
        """Record that members have resumed. `ranks` maps workers to ranks."""
        self._reported.update(dict.fromkeys(ranks))
        self._resumed.append((ranks, at_s))

    def last_arrival(self) -> tuple[float, float]:
        """Return when the last member began to connect, and how long that took. The others were waiting for it."""
        return max(
            (
                (at_s - vote_s.get(worker, 0.0) - connect_s[worker], connect_s[worker])
                for workers, connect_s, vote_s, at_s in self._votes
                for worker in workers
            ),
            default=(0.0, 0.0),
        )

    def last_received_s(self) -> float:
        """Return when the last replacement had its state, or 0."""
        return max((float(facts["received_s"]) for facts in self._received.values()), default=0.0)

    def slowest(self, count: int) -> list[dict[str, Any]]:
        """Return the timings of `count` members: those that received state first, then the slowest to resume."""
        last, since_s = dict[int, float](), 0.0
        for ranks, at_s in reversed(self._resumed):
            if len(last) >= count and at_s < since_s and last.keys() >= self._received.keys():
                break
            since_s = at_s
            for worker in ranks:  # in place: thousands may have resumed separately at the same time
                last.setdefault(worker, at_s)
        asked = self._received.keys() | last.keys() if len(last) >= count else self._reported.keys()
        found = heapq.nlargest(
            count,
            [worker for worker in self._reported if worker in asked],
            key=lambda worker: (worker in self._received, last.get(worker, -1.0)),
        )
        return [{"worker": worker, **self._of(worker)} for worker in found]

    def _of(self, worker: int) -> dict[str, Any]:
        reports: dict[str, Any] = {}
        for workers, connect_s, vote_s, at_s in self._votes:
            if worker in workers:
                reports |= {
                    "connect_s": connect_s[worker],
                    "vote_s": vote_s.get(worker, 0.0),
                    "voted_s": at_s,
                }
        reports |= self._received.get(worker, {})
        for ranks, at_s in self._resumed:
            if worker in ranks:
                reports |= {"rank": ranks[worker], "resumed_s": at_s}
        return reports


RESIZE = "resize"  # a cause, and a key of `evidence`: the sizes "from" and "to", and the committed "step"
EXCEPTION = "exception"  # a cause: the script raised it, and a replacement retries the step
# A cause, and a key of `evidence`: the "step" that was repeated after the "generation", the "reason", and once that
# is known, whether the NaN has "recurred".
NAN = "nan"
# A key of `evidence`: the "step" that was repeated after the "generation". It is also the cause, until a rank fails.
REHEARSAL = "rehearsal"
CAUSES = (
    "death",
    "suspicion",
    "hardware",
    "node",
    "complaint",
    "migration",
    RESIZE,
    EXCEPTION,
    NAN,
    REHEARSAL,
)
WITHOUT_LOSS = ("complaint", "migration")  # causes that leave every rank's worker alive
# These causes may come with wrong values in the failed step.
_MAY_CORRUPT = ("hardware", "complaint", EXCEPTION)
RESTORE_FAILURES = "restore_failures"  # key of `evidence`: why replacements could not restore their ranks
SCRIPT_ERROR = "script_error"  # key of `evidence`: the job restarted or ended because the script failed
TRACEBACK = "traceback"  # key of `evidence`: that of the first exception that was retried
MAX_TRACEBACK_CHARS = 4000  # each ledger entry of the incident repeats the traceback
STALL = "stall"  # key of `evidence`: a stall caused the recovery, "running_s" after the last step
# Key of `evidence`: the recovery began without proof. It has the "symptom", how long that had lasted ("waited_s"),
# and whether the script's own timeout had passed ("timed_out").
SUSPICION = "suspicion"
REFUTED_NOTE = "suspicion_refuted"  # a note: the suspicion of an "incident" was wrong, with the "reason"
CHECKPOINT = "checkpoint"  # key of `evidence`: the checkpoint that a rollback loaded, and its step
DOUBTFUL_SAVE = "doubtful_save"  # key of `evidence`: the lost steps are saved, but may not be resumable
RECOVERY_FAILED = "recovery_failed"  # key of `evidence`: why a job that was protected did not recover
# Key of `evidence`: the "faults" for which the recovery into "generation" has failed, and the "reason".
RECOVERY_FAULTS = "recovery_faults"
STEP_TRIAL = "step_trial"  # key of `evidence`: the fields of a `StepTrial`
UNREPEATABLE = (
    "unrepeatable"  # key of `evidence`: such a trial has shown that the script does not repeat itself
)
WARM_UP = "warm_up"  # key of `evidence`: the recovery includes a replacement's warm-up
# Key of `evidence`: a spare had begun that warm-up during the wait. Also a note, with the "workers" that begin one.
EARLY_WARM_UP = "early_warm_up"
RECOVERED = ("rebuilt", "moved", "same_map")  # the resolutions that can be bit-exact
MAX_UNVERIFIED_CHARS = 4000
MAX_ASSUMED = 256  # variables in `assumed_constant`, and files in `changed_inputs`
MORE_INPUTS = "and more files"
# Once a list of an incident is longer, the ledger gets each further item as a note, instead of the whole incident.
MAX_REPEATED_ITEMS = 32
ITEM_NOTE = "incident_item"
MAX_MEMBER_TIMES = 16  # members whose individual timings are stored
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
    "degraded",
    "grown",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Victim:
    """A lost member. `reason` is a complete sentence for the user.

    Attributes:
        status: Exit status as in `subprocess`. None if it was declared lost while running or its exit was not
            seen.
        lost_s: Time of the first evidence on the caller's clock. None if it did not fail or the time is
            unknown.
        killed_by: A value of `KilledBy`, if one applies.
        decision: The number of the policy's decision that has killed it.
        may_follow_peer: Another rank's failure can cause its error.
    """

    worker: int
    rank: int
    node: str
    cause: str
    reason: str
    step: int = 0
    status: int | None = None
    lost_s: float | None = None
    killed_by: str | None = None
    decision: int | None = None
    may_follow_peer: bool = False


@dataclass(slots=True, kw_only=True)
class Incident:
    """One failure or migration. Times are in seconds on the caller's clock.

    The cause "complaint" is a failure report with no known death, and `verdict` explains the recovery plan.
    `unverified` says why a recovery in transparent mode is not known to be exact. The ledger then has
    `bit_exact: false`, and has the key `unverified` unless the recovery is known not to be exact.
    `assumed_constant` names the variables that a restored rank had not checked in full at its last commit point.
    `changed_inputs` describes the changed files of the setup that do not make the recovery inexact.
    `comparison` summarizes `compared_ranks`, once a recovery in transparent mode has ended.
    """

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
    warm_up_began_s: float | None = None
    last_step_s: float | None = None  # before it opened, if known; not in the ledger
    idle_s: float = 0.0  # spent waiting for hung ranks and in generations without a vote; not in the ledger
    closed_s: float | None = None
    connect_s: float = 0.0
    vote_s: float = 0.0
    transfer_s: float = 0.0
    transfer_bytes: int = 0
    # (generation, worker), so that a repeated report counts once.
    received: set[tuple[int, int]] = field(default_factory=set)
    target: int | None = None
    verdict: str = ""
    steps_lost: int = 0
    reached_step: int = 0  # before the incident's first rollback; not in the ledger
    steps_recomputed: int = 0
    bit_exact: bool = True
    inexact_reason: str = ""
    unverified: str = ""
    assumed_constant: list[str] = field(default_factory=list)
    changed_inputs: list[str] = field(default_factory=list)
    compared_ranks: dict[int, StepComparison] = field(default_factory=dict)  # not in the ledger
    comparison: dict[str, Any] | None = None
    restarted_in_place: list[int] = field(default_factory=list)  # ranks, once per restart
    stashed_by: dict[str, str] = field(default_factory=dict)  # shard -> a stashing node; not in the ledger
    rebuilt_from_mirrors: dict[int, str] = field(default_factory=dict)  # rank -> the mirror's node
    would: dict[str, Any] = field(default_factory=dict)  # observe mode: what would have been done
    published_then: int | None = None  # `published` when progress was first checked
    members: MemberTimes = field(default_factory=MemberTimes)

    def add_victim(self, victim: Victim, *, ran_rank: bool) -> None:
        """Add a victim.

        If it was running a rank, its failure supersedes as the cause a migration, a failure report, and the errors
        that it may have caused in its peers.
        """
        if any(known.worker == victim.worker for known in self.victims):
            return
        first = self.victims[0] if self.victims else None
        is_cause_open = first is not None and first.may_follow_peer and first.cause == self.cause
        explains_peers = is_cause_open and not victim.may_follow_peer
        if ran_rank and (self.cause in (*WITHOUT_LOSS, REHEARSAL) or explains_peers):
            self.cause, self.reason = victim.cause, victim.reason
            self.victims.insert(0, victim)
        else:
            self.victims.append(victim)

    def without_causes(self, reason: str) -> str:
        """Shorten a decision's reason for the log, which has already said why each victim failed."""
        short = {
            victim.reason: f"rank {victim.rank}: worker {victim.worker} failed" for victim in self.victims
        }
        if self.reason in short:
            reason = reason.replace(self.reason, short[self.reason])
        # Further victims are listed between semicolons. There may be too many to search for each.
        return "; ".join(short.get(part, part) for part in reason.split("; "))

    def decide(self, generation: Generation, replacements: Mapping[int, int], now_s: float) -> None:
        """Record a new generation. Time spent in earlier generations now counts toward the decide or warm-up phase."""
        self.generations.append(generation.number)
        self.replacements.update(replacements)
        self.announced_s = now_s
        if self.warm_up_began_s is None and self.evidence.get(WARM_UP):
            self.warm_up_began_s = now_s
        self.connect_s = self.vote_s = self.transfer_s = 0.0
        self.members = MemberTimes()
        self.published_then = None
        if self.resolution in ("", "same_map", "moved"):
            lossless = "moved" if self.cause == "migration" and generation.donors else "same_map"
            self.resolution = lossless if self.cause in WITHOUT_LOSS else "rebuilt"

    def record_plan(self, event: NodeRecoveryPlanned, workers: Sequence[int], now_s: float) -> None:
        """Record a recovery plan. `workers` are the event's valid members, at least one."""
        self.connect_s = max(self.connect_s, *map(event.connected_s.__getitem__, workers))
        self.vote_s = max(self.vote_s, *(event.voted_s.get(worker, 0.0) for worker in workers))
        self.members.voted(workers, event.connected_s, event.voted_s, self._since_announced(now_s))
        self.target, self.verdict = event.target, event.reason
        again = event.recomputed if event.recomputed is not None else int(event.course == Course.KEEP)
        self.steps_recomputed = max(self.steps_recomputed, again)
        self.bit_exact = self.bit_exact and event.bit_exact

    def record_transfer(self, event: StateReceived, rank: int, now_s: float) -> None:
        if event.mirror:
            self.rebuilt_from_mirrors[rank] = event.mirror
        self.transfer_s = max(self.transfer_s, event.transfer_s)
        if (event.generation, event.worker) not in self.received:
            self.received.add((event.generation, event.worker))
            self.transfer_bytes += event.bytes
            reports: dict[str, Any] = {
                "transfer_s": event.transfer_s,
                "received_s": self._since_announced(now_s),
            }
            if event.mirror:
                reports |= {"mirror": event.mirror, "replayed": event.replayed}
            self.members.received(
                event.worker, reports | {"bytes": event.bytes, "sources": list(event.sources)}
            )
        self.bit_exact = self.bit_exact and event.bit_exact

    def record_assumptions(self, event: RecoveryAssumed, rank: int) -> bool:
        """Record what the snapshot of `rank` has taken on trust. Returns whether that has changed the incident."""
        before = (self.assumed_constant, self.changed_inputs, self.unverified)
        self.assumed_constant = list(dict.fromkeys((*self.assumed_constant, *event.constant)))[:MAX_ASSUMED]
        self.changed_inputs = list(dict.fromkeys((*self.changed_inputs, *event.changed_inputs)))
        if len(self.changed_inputs) > MAX_ASSUMED:
            self.changed_inputs[MAX_ASSUMED:] = [MORE_INPUTS]
        if event.unverified not in self.unverified and len(self.unverified) < MAX_UNVERIFIED_CHARS:
            reasons = filter(None, (f"rank {rank}: {event.unverified}", self.unverified))
            self.unverified = "; ".join(reasons)[:MAX_UNVERIFIED_CHARS]
        return (self.assumed_constant, self.changed_inputs, self.unverified) != before

    def record_comparison(self, rank: int, result: StepComparison) -> None:
        """Record how a rank's repeated step compares. A later recovery of the rank does not undo a difference."""
        if rank not in self.compared_ranks or result.has_new_samples or differs_clearly(result):
            self.compared_ranks[rank] = result

    def trusts_first_attempt(self) -> bool:
        """Return False if the fault may have changed the failed step's values, which collectives spread to all ranks."""
        causes = {self.cause, *(victim.cause for victim in self.victims)}
        return causes.isdisjoint(_MAY_CORRUPT) and NAN not in self.evidence

    def judge_comparisons(self) -> None:
        """Call after `close`. A clear difference makes the recovery inexact, and any other one unverified."""
        if self.resolution not in RECOVERED or (self.resolution == "moved" and not self.compared_ranks):
            return
        is_unrepeatable = UNREPEATABLE in self.evidence
        trusts_first = self.trusts_first_attempt() and not is_unrepeatable
        self.comparison = summarize_comparisons(self.compared_ranks, trusts_first=trusts_first)
        reason = UNREPEATABLE_SCRIPT if is_unrepeatable else why_not_bit_exact(self.comparison)
        if reason and self.comparison["result"] == "different":
            self.mark_inexact(reason)
        elif reason:
            self.unverified = "; ".join(filter(None, (reason, self.unverified)))[:MAX_UNVERIFIED_CHARS]

    def mark_inexact(self, reason: str) -> None:
        """Withhold the bit-exact label. The first reason is kept."""
        self.bit_exact, self.inexact_reason = False, self.inexact_reason or reason

    def record_finite_retry(self) -> str | None:
        """Call when training has resumed. Returns a sentence if a step was repeated because of a NaN."""
        retry = self.evidence.get(NAN)
        if retry is None or self.resolution not in RECOVERED or self.steps_lost:
            return None
        self.evidence[NAN] = {**retry, "recurred": False}
        text = f"{retry['reason']}, but the NaN did not recur in a retry"
        self.reason = text if self.cause == NAN else f"{self.reason}; {text}"
        return text

    def record_resumed(self, ranks: Mapping[int, int], now_s: float) -> None:
        """Record that members have resumed. `ranks` maps workers to ranks."""
        self.members.resumed(ranks, self._since_announced(now_s))

    def _since_announced(self, now_s: float) -> float:
        """Return the seconds since the generation was announced."""
        return 0.0 if self.announced_s is None else now_s - self.announced_s

    def close(self, now_s: float, resolution: str | None = None) -> None:
        self.closed_s = now_s
        self.resolution = resolution or self.resolution or "unresolved"
        if self.resolution not in RECOVERED:
            self.bit_exact = False

    def phases_s(self) -> dict[str, float]:
        """Return the seconds spent in each phase. For a closed incident they add up to the total.

        Connect, vote and transfer are each the maximum over all members. The maxima may come from different
        members, and a migration begins them before the switch, so they are clipped to the total. Only a recovery
        with a warm-up has the phases "warm_up" and "restore".
        """
        detect = max(0.0, self.opened_s - self.first_evidence_s)
        decided_s = self.announced_s
        reports = {"connect": self.connect_s, "vote": self.vote_s, "transfer": self.transfer_s}
        if self.warm_up_began_s is not None and self.announced_s is not None:
            decided_s = self.warm_up_began_s
            arrived_s, connect_s = self.members.last_arrival()
            voted_s = arrived_s + connect_s + self.vote_s
            reports = {
                "warm_up": max(0.0, self.announced_s + arrived_s - decided_s),
                "connect": connect_s,
                "vote": self.vote_s,
                "restore": max(0.0, self.members.last_received_s() - self.transfer_s - voted_s),
                "transfer": self.transfer_s,
            }
        decide = 0.0 if decided_s is None else decided_s - self.opened_s
        left = 0.0
        if self.closed_s is not None and decided_s is not None:
            left = self.closed_s - decided_s
            for name, seconds in reports.items():
                reports[name] = min(seconds, left)
                left -= reports[name]
        return {"detect": detect, "decide": decide, **reports, "resume": left}

    def total_s(self) -> float | None:
        """Return the seconds from first evidence until training resumed, or None while the incident is open."""
        return None if self.closed_s is None else self.closed_s - min(self.opened_s, self.first_evidence_s)

    def body(self) -> dict[str, Any]:
        """Return the JSON form used by the ledger and the CLI."""
        first = self.victims[0] if self.victims else None
        mirrors = {str(rank): node for rank, node in sorted(self.rebuilt_from_mirrors.items())}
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
                    "killed_by": victim.killed_by,
                    "decision": victim.decision,
                    "may_follow_peer": victim.may_follow_peer,
                }
                for victim in self.victims
            ],
            "evidence": dict(self.evidence),
            "opened_s": self.opened_s,
            "first_evidence_s": self.first_evidence_s,
            "closed_s": self.closed_s,
            **({} if self.warm_up_began_s is None else {"announced_s": self.announced_s}),
            "generations": list(self.generations),
            "replacements": {str(rank): worker for rank, worker in sorted(self.replacements.items())},
            "target": self.target,
            "verdict": self.verdict,
            "phases_s": self.phases_s(),
            "total_s": self.total_s(),
            "transfer_bytes": self.transfer_bytes,
            "steps_lost": self.steps_lost,
            "steps_recomputed": self.steps_recomputed,
            "bit_exact": self.bit_exact and not self.unverified,
            **({"unverified": self.unverified} if self.unverified and self.bit_exact else {}),
            **({"assumed_constant": list(self.assumed_constant)} if self.assumed_constant else {}),
            **({"changed_inputs": list(self.changed_inputs)} if self.changed_inputs else {}),
            **({"comparison": dict(self.comparison)} if self.comparison else {}),
            **({"restarted_in_place": list(self.restarted_in_place)} if self.restarted_in_place else {}),
            **({"rebuilt_from_mirrors": mirrors} if mirrors else {}),
            **({"inexact_reason": self.inexact_reason} if self.inexact_reason else {}),
            "resolution": self.resolution,
            **({"would": dict(self.would)} if self.would else {}),
            "members": self.members.slowest(MAX_MEMBER_TIMES) if self.closed_s is not None else [],
        }


def loss_is_upper_bound(evidence: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint may hold an incident's lost steps: the script's own, or one that may not resume."""
    has_restarted_script = (RESIZE in evidence or SCRIPT_SAVES in evidence) and CHECKPOINT not in evidence
    return has_restarted_script or DOUBTFUL_SAVE in evidence


def announced_after_s(body: Mapping[str, Any]) -> float:
    """Return the seconds from an incident's opening to its last generation, from which its members' times count."""
    if "announced_s" in body:
        return float(body["announced_s"]) - float(body["opened_s"])
    return float(body["phases_s"].get("decide", 0.0))


def incident_from_body(body: Mapping[str, Any], clock_shift_s: float = 0.0) -> Incident:
    """Restore an open incident from `Incident.body`. `clock_shift_s` is this clock minus the writer's clock.

    Timings of the current recovery are not restored, because members report them again.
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
        announced_s=opened_s + announced_after_s(body) if generations else None,
        warm_up_began_s=opened_s + float(body["phases_s"]["decide"])
        if "warm_up" in body["phases_s"]
        else None,
        steps_lost=int(body["steps_lost"]),
        steps_recomputed=int(body["steps_recomputed"]),
        bit_exact=bool(body["bit_exact"]) or "unverified" in body,
        unverified=str(body.get("unverified", "")),
        assumed_constant=[str(name) for name in body.get("assumed_constant", ())],
        changed_inputs=[str(text) for text in body.get("changed_inputs", ())],
        restarted_in_place=[int(rank) for rank in body.get("restarted_in_place", ())],
        rebuilt_from_mirrors={
            int(rank): str(node) for rank, node in body.get("rebuilt_from_mirrors", {}).items()
        },
        inexact_reason=str(body.get("inexact_reason", "")),
    )


def _victim_from_body(body: Mapping[str, Any], clock_shift_s: float) -> Victim:
    lost_s = body.get("lost_s")
    return Victim(**{**body, "lost_s": None if lost_s is None else float(lost_s) + clock_shift_s})
