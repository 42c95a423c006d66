"""Evaluate health signals against the policy's rules, durations, cooldowns and budgets.

The engine knows nothing about generations or spares. `policy.actions` applies its decisions to the job.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, TypeVar

from keepstep.core.events import OTHERS, UNKNOWN, SignalSeen
from keepstep.core.network import signals as network
from keepstep.core.policy.rules import ANY, SCHEDULERS, Policy, PolicyAction, Rule
from keepstep.core.policy.shared_signals import PORT_SOURCE, SharedSignals, Symptom, symptom_of

HOUR_S = 3600.0
RETRY_S = 60.0  # a rejected action is reconsidered after this time
MAX_ENTRIES = 10_000  # limit for each of streaks, cooldowns and decisions; the oldest are dropped
# A reading stays valid until the next one, up to this limit. Ranks with long steps report only every few
# minutes.
READING_VALID_S = 300.0
# By default, the policy moves this many ranks per hour, or these nodes' ranks, or this share: whichever is most.
BUDGET_RANKS, BUDGET_NODES, BUDGET_SHARE = 8, 2, 0.1
MOVES_PER_RANK = 2
K = TypeVar("K")
V = TypeVar("V")
Place = tuple[str, int | None]  # node and slot; None: the whole node


@dataclass(frozen=True, slots=True, kw_only=True)
class AffectedRanks:
    """The ranks at a signal's location, all ranks on its node, and the ranks that are already migrating.

    Attributes:
        job_ranks: The job's world size.
        job_nodes: The job's nodes, spare nodes included.
        vacancies: For a scheduler's signal, the node of each slot to which a rank could migrate.
        is_on_probation: The signal's slot or its node is restricted only for a while.
    """

    ranks: tuple[int, ...] = ()
    node_ranks: tuple[int, ...] = ()
    moving: tuple[int, ...] = ()
    job_ranks: int = 0
    job_nodes: int = 0
    vacancies: tuple[str, ...] = ()
    is_on_probation: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The policy's response to a signal.

    Attributes:
        ranks: The ranks that it migrates or rebuilds.
        refused: Why the action was rejected, or empty.
        recurred: A rank that showed the same signal again after being migrated.
        shared_by: The number of nodes with this signal, if that is most of them.
    """

    rule: Rule
    action: PolicyAction
    signal: SignalSeen
    reason: str
    ranks: tuple[int, ...] = ()
    refused: str = ""
    recurred: int | None = None
    shared_by: int = 0

    @property
    def did(self) -> PolicyAction:
        """The action actually taken. A rejected action becomes an alert."""
        return PolicyAction.ALERT if self.refused else self.action

    def body(self) -> dict[str, Any]:
        """Return the JSON form for the ledger."""
        return {
            "rule": self.rule.name,
            "action": self.action.value,
            "did": self.did.value,
            "reason": self.reason,
            "refused": self.refused,
            "uncured": self.recurred,
            "node": self.signal.node,
            "slot": self.signal.slot,
            "ranks": list(self.ranks),
            "signal": signal_body(self.signal),
            **({"shared_by": self.shared_by} if self.shared_by else {}),
        }


class PostponedHealthSignal(NamedTuple):
    """A signal that arrived during setup, and the time of its arrival."""

    signal: SignalSeen
    seen_s: float


@dataclass(slots=True)
class _Streak:
    """Consecutive windows in which a rule matched at one location."""

    began_s: float
    kind: str  # empty if several kinds matched
    windows: int = 0
    count: int = 0
    last_s: float = 0.0


@dataclass(slots=True)
class PolicyEngine:
    """The policy evaluator of one job, with its streaks, cooldowns and budgets."""

    policy: Policy
    streaks: dict[tuple[str, str, str, int | None, str], _Streak] = field(default_factory=dict)
    # By rule and place or rank.
    cooldown_until_s: dict[tuple[str, object], float] = field(default_factory=dict)
    spent: deque[tuple[float, int]] = field(default_factory=deque)  # (time, rank)
    # Last migration by rule, rank.
    moved: dict[tuple[str, int], tuple[float, Place]] = field(default_factory=dict)
    recurred: set[tuple[str, int]] = field(default_factory=set)
    verdicts: dict[Place, dict[str, Any]] = field(default_factory=dict)  # newest decision for each place
    last_decision: int = 0  # the number of the newest decision in the ledger
    deferred: dict[tuple[object, ...], PostponedHealthSignal] = field(default_factory=dict)
    restored: list[Mapping[str, Any]] = field(default_factory=list)  # an earlier controller's decisions
    exonerated: list[Place] = field(default_factory=list)  # places whose rank was just as slow elsewhere
    shared: SharedSignals = field(default_factory=SharedSignals)
    widespread: Symptom | None = None  # of the signal that was judged last, if most nodes share it
    # By node, the kind and device of each signal with which its scheduler currently warns.
    scheduler_warnings: dict[str, set[tuple[str, str]]] = field(default_factory=dict)
    # By node, the last such warning that an earlier controller acted on. The ledger does not say if it has ended.
    restored_warnings: dict[str, tuple[str, str]] = field(default_factory=dict)
    ranks_per_node: int = 0  # the most seen so far

    def move_deferred(self, new_slot: Callable[[str, int], int | None]) -> None:
        """Let deferred signals follow their GPUs to other slots, and drop those for which `new_slot` has none."""
        for key, (signal, seen_s) in list(self.deferred.items()):
            if signal.slot is None:
                continue
            if (slot := new_slot(signal.node, signal.slot)) is None:
                del self.deferred[key]
            else:
                self.deferred[key] = PostponedHealthSignal(replace(signal, slot=slot), seen_s)

    def judge(self, signal: SignalSeen, where: AffectedRanks, now_s: float) -> Decision | None:
        """Return the decision that a signal triggers, if any. Pass it to `settle` even if it is not executed."""
        self.restore(now_s)
        self.widespread = None
        self.ranks_per_node = max(self.ranks_per_node, len(where.node_ranks))
        if signal.whose == OTHERS:
            return None
        rules = [rule for rule in self.policy.rules if rule.about(signal)]
        special = [rule for rule in rules if (rule.source, rule.kind) != (ANY, ANY)]
        held = [rule for rule in special if self._holds(rule, signal, now_s)]
        if not any(rule.matches(signal) for rule in special):  # else a specific rule applies, perhaps later
            general = (rule for rule in rules if (rule.source, rule.kind) == (ANY, ANY))
            held = [rule for rule in general if self._holds(rule, signal, now_s)]
        if not held:
            return None
        if self._is_widespread(held[0], signal, where):
            return self._alert_once(held[0], signal, where, now_s)
        return self._decide(held[0], signal, where, now_s)

    def _is_widespread(self, rule: Rule, signal: SignalSeen, where: AffectedRanks) -> bool:
        """Return whether most nodes share the signal. A scheduler's drain proceeds while other nodes have room."""
        symptom = symptom_of(rule.name, signal)
        if not where.job_nodes or not self.shared.is_shared(symptom, where.job_nodes):
            return False
        affected = self.shared.nodes(symptom)
        room = sum(node not in affected for node in where.vacancies)
        return rule.only_reports or not 0 < len(where.node_ranks) <= room

    def _alert_once(
        self, rule: Rule, signal: SignalSeen, where: AffectedRanks, now_s: float
    ) -> Decision | None:
        self.widespread = symptom = symptom_of(rule.name, signal)
        if now_s < self.cooldown_until_s.get((rule.name, symptom), now_s):
            return None
        count = len(self.shared.nodes(symptom))
        reason = (
            f"{rule.name}: {count} of {where.job_nodes} nodes report the same {symptom[2]}, so the cause is not "
            f"one node, and ranks and spares stay; for example {describe(signal)}"
        )
        return Decision(rule=rule, action=PolicyAction.ALERT, signal=signal, reason=reason, shared_by=count)

    def cancel_drain(self, rule: str, node: str) -> None:
        """Refund a drain and end its cooldowns, so that the rule can drain the node if its signal outlasts others'."""
        self.cooldown_until_s.pop((rule, (node, None)), None)
        for (name, rank), (at_s, place) in list(self.moved.items()):
            if name == rule and place[0] == node and (at_s, rank) in self.spent:
                self.spent.remove((at_s, rank))
                self.cooldown_until_s.pop((rule, rank), None)

    def forget_passing_symptoms(self, node: str) -> None:
        """Forget that rules with a probation have acted on a node. Its proven faults remain."""
        passing = {rule.name for rule in self.policy.rules if rule.probation_s}
        handled_s = self.shared.handled_s.get(node, {})
        for rule, source, kind in list(handled_s):
            if rule in passing:
                del handled_s[rule, source, kind]

    def _holds(self, rule: Rule, signal: SignalSeen, now_s: float) -> bool:
        """Count the signal and return whether the rule has matched for long enough. Sources are counted
        separately.
        """
        key = (rule.name, signal.source, signal.node, signal.slot, signal.device)
        if not rule.matches(signal):
            # Another event or an unchanged counter does not end a streak. A reading that is back to normal
            # does, if the streak consists only of readings of that kind.
            streak = self.streaks.get(key)
            if streak is not None and streak.kind == signal.kind and _is_gauge(signal):
                del self.streaks[key]
            return False
        if _may_be_shared(rule, signal):
            self.shared.report(symptom_of(rule.name, signal), signal.node, now_s)
        if rule.windows == 1 and rule.times == 1:
            return True
        streak = self.streaks.get(key)
        # A source that is polled less than once per window does not break the streak.
        still_valid = streak is not None and _is_gauge(signal) and now_s < streak.last_s + READING_VALID_S
        if streak is None or (now_s >= streak.began_s + 2 * rule.window_s and not still_valid):
            streak = _Streak(began_s=now_s, kind=signal.kind)
        elif now_s >= streak.began_s + rule.window_s:
            full = streak.windows if streak.count >= rule.times else 0
            streak = _Streak(began_s=now_s, kind=streak.kind, windows=full)
        streak.count += 1
        streak.last_s = now_s
        if streak.kind != signal.kind:
            streak.kind = ""
        if streak.count == rule.times:
            streak.windows += 1
        insert_bounded(self.streaks, key, streak)
        return streak.count >= rule.times and streak.windows >= rule.windows

    def _decide(self, rule: Rule, signal: SignalSeen, where: AffectedRanks, now_s: float) -> Decision | None:
        place = _place_of(signal)
        if now_s < self.cooldown_until_s.get((rule.name, place), now_s):
            return None  # in cooldown
        why = f" ({rule.why})" if rule.why else ""
        reason = f"{rule.name}: {describe(signal)}{why}"
        action = rule.action
        if signal.whose == UNKNOWN and not rule.only_reports:
            if signal.source == PORT_SOURCE:  # the job may not use this port
                return Decision(rule=rule, action=PolicyAction.ALERT, signal=signal, reason=reason)
            refused = "the device cannot be mapped to a slot"
            return Decision(rule=rule, action=action, signal=signal, reason=reason, refused=refused)
        if action is PolicyAction.MIGRATE and signal.slot is None:
            action = PolicyAction.DRAIN  # the whole node is affected, so keep new workers off it too
        ranks: tuple[int, ...] = ()
        staying = tuple(rank for rank in where.node_ranks if rank not in where.moving)
        match action:
            case PolicyAction.MIGRATE | PolicyAction.REBUILD if not where.ranks:  # no rank runs there
                action = PolicyAction.QUARANTINE if rule.quarantine != "none" else PolicyAction.ALERT
            case PolicyAction.MIGRATE:
                ranks = tuple(rank for rank in where.ranks if rank not in where.moving)
                if not ranks:  # already migrating
                    if not where.is_on_probation or rule.probation_s or rule.quarantine == "none":
                        return None
                    action = PolicyAction.QUARANTINE  # a proven fault must outlast the probation
            case PolicyAction.REBUILD:
                others = staying if rule.quarantine == "node" else ()
                ranks = (*where.ranks, *(rank for rank in others if rank not in where.ranks))
            case PolicyAction.DRAIN:
                ranks = staying
            case _:
                pass
        failed = self._unimproved_rank(rule, ranks, place, now_s)
        if failed is not None:
            refused = (
                f"migrating rank {failed} did not help, so the cause is its data or pipeline stage, "
                "not a machine"
            )
        else:
            refused = self._rejection_reason(rule, signal, ranks, where.job_ranks, now_s) or ""
        return Decision(
            rule=rule,
            action=action,
            signal=signal,
            reason=reason,
            ranks=ranks,
            refused=refused,
            recurred=failed,
        )

    def settle(self, decision: Decision, now_s: float) -> None:
        """Start the cooldown and charge the budget. A rejected action is free and is reconsidered soon."""
        rule, place = decision.rule, _place_of(decision.signal)
        symptom = symptom_of(rule.name, decision.signal)
        if decision.shared_by:
            insert_bounded(self.cooldown_until_s, (rule.name, symptom), now_s + max(rule.cooldown_s, HOUR_S))
            return
        if decision.did not in (PolicyAction.ALERT, PolicyAction.IGNORE):
            self.shared.mark_handled(symptom, decision.signal.node, now_s)
        self.start_cooldown(rule, place, now_s, decision.refused if decision.recurred is None else "")
        if not decision.refused:
            self.charge(rule, decision.ranks, place, now_s)

    def _rejection_reason(
        self, rule: Rule, signal: SignalSeen, ranks: tuple[int, ...], job_ranks: int, now_s: float
    ) -> str | None:
        """Return which cooldown or budget forbids the action, or None."""
        if not ranks:
            return None
        # These ranks lose their place whatever the policy decides. The quarantine keeps that from repeating.
        forced = rule.quarantine != "none" and (
            rule.action is PolicyAction.REBUILD or signal.source in SCHEDULERS
        )
        cooling_down = [r for r in ranks if now_s < self.cooldown_until_s.get((rule.name, r), now_s)]
        if cooling_down and rule.action is not PolicyAction.REBUILD and not forced:
            return f"rank {cooling_down[0]} was migrated by this rule less than {rule.cooldown_s:.0f} s ago"
        self.spent = deque((at_s, rank) for at_s, rank in self.spent if at_s > now_s - HOUR_S)
        limit, budget = self.policy.moves_per_rank_per_hour, self.policy.spares_per_hour
        if limit is None and not forced:
            limit = MOVES_PER_RANK
        if budget is None and not forced:
            budget = max(BUDGET_RANKS, BUDGET_NODES * self.ranks_per_node, int(BUDGET_SHARE * job_ranks))
        moves = Counter(rank for _, rank in self.spent) if limit is not None else Counter()
        frequent = [rank for rank in ranks if limit is not None and moves[rank] >= limit]
        if frequent:
            return f"rank {frequent[0]} has reached its limit of {limit} migrations per hour"
        if budget is not None and len(self.spent) + len(ranks) > budget:
            return f"{len(self.spent)} of {budget} spares per hour are used, and {len(ranks)} more are needed"
        return None

    def _unimproved_rank(self, rule: Rule, ranks: tuple[int, ...], place: Place, now_s: float) -> int | None:
        """Return a rank that shows the same signal after being migrated, if any."""
        for rank in ranks:
            if (rule.name, rank) in self.recurred:
                return rank
            at_s, before = self.moved.get((rule.name, rank), (now_s, place))
            if rule.cure_s and before != place and now_s < at_s + rule.cure_s:
                self.recurred.add((rule.name, rank))
                self.exonerated.append(before)
                return rank
        return None

    def start_cooldown(self, rule: Rule, place: Place, now_s: float, refused: str) -> None:
        """Start the rule's cooldown for a place."""
        rest_s = min(rule.cooldown_s, RETRY_S) if refused else rule.cooldown_s
        insert_bounded(self.cooldown_until_s, (rule.name, place), now_s + rest_s)

    def charge(self, rule: Rule, ranks: tuple[int, ...], place: Place, now_s: float) -> None:
        """Charge the budgets for ranks that a rule moves."""
        for rank in ranks:
            self.spent.append((now_s, rank))
            self.moved[(rule.name, rank)] = (now_s, place)
            insert_bounded(self.cooldown_until_s, (rule.name, rank), now_s + rule.cooldown_s)

    def restore(self, now_s: float) -> None:
        """Apply an earlier controller's decisions. Future timestamps, from a reset clock, count as now."""
        rules = {rule.name: rule for rule in self.policy.rules}
        for body in self.restored:
            rule = rules.get(str(body["rule"]))
            if rule is None or body.get("shared_by"):
                continue
            place: Place = (str(body["node"]), body["slot"])
            signal = body.get("signal", {})
            if network.is_shared(signal.get("source", ""), signal.get("kind", "")):
                place = (str(signal.get("device", "")), None)
            at_s = min(float(body["at_s"]), now_s)
            self.start_cooldown(rule, place, at_s, body["refused"] if body["uncured"] is None else "")
            if body["uncured"] is not None:
                self.recurred.add((rule.name, int(body["uncured"])))
            if not body["refused"]:
                self.charge(rule, tuple(int(rank) for rank in body["ranks"]), place, at_s)
        self.restored.clear()


def insert_bounded(entries: dict[K, V], key: K, value: V) -> None:
    """Insert an entry, and drop the oldest one if there are more than MAX_ENTRIES."""
    entries.pop(key, None)
    entries[key] = value
    if len(entries) > MAX_ENTRIES:
        del entries[next(iter(entries))]


def _place_of(signal: SignalSeen) -> Place:
    """Return where a cooldown applies. A switch has its own, whichever node its signal is reported on."""
    return (
        (signal.device, None) if network.is_shared(signal.source, signal.kind) else (signal.node, signal.slot)
    )


def _may_be_shared(rule: Rule, signal: SignalSeen) -> bool:
    """Return whether other nodes' signals can explain this one.

    A GPU with an Xid or lost memory is unfit whatever the cause, and the fleet monitor locates shared causes itself.
    """
    if rule.action in (PolicyAction.REBUILD, PolicyAction.IGNORE) or signal.source == network.SOURCE:
        return False
    return rule.only_reports or signal.kind not in ("xid", "sxid")


def _is_gauge(signal: SignalSeen) -> bool:
    """Return whether the signal is a gauge reading, as opposed to an event or a counter."""
    return signal.value is not None and not signal.counter


def describe(signal: SignalSeen) -> str:
    """Describe a signal, for example "xid 79 on gpu3 of node1, seen by kernel"."""
    what = signal.kind if signal.code is None else f"{signal.kind} {signal.code}"
    if signal.value is not None:
        what += f" {signal.value:g}" + ("" if signal.limit is None else f" (limit {signal.limit:g})")
    at = signal.device or (f"slot {signal.slot}" if signal.slot is not None else "")
    where = f"{at} of {signal.node}" if at else signal.node
    if at and signal.source == network.SOURCE and signal.kind in network.KINDS:
        where = at  # a link's name has both of its ends
    detail = f": {signal.detail}" if signal.detail else ""
    return f"{what} on {where}, seen by {signal.source}{detail}"


def signal_body(signal: SignalSeen) -> dict[str, Any]:
    """Return the JSON form of a signal, omitting empty fields."""
    names = (
        "node",
        "source",
        "kind",
        "severity",
        "slot",
        "device",
        "value",
        "limit",
        "code",
        "detail",
        "age_s",
        "whose",
        "counter",
    )
    found = {name: getattr(signal, name) for name in names}
    return {name: value for name, value in found.items() if value not in (None, "", 0.0) or name == "slot"}
