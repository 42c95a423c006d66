"""Persist the health policy's decisions and apply them to the job.

Migrations and drains are handled by `scheduling.migration`. A rank that is to be rebuilt is treated as lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from keepstep.core.events import DrainRequested, MigrationRequested, SignalSeen
from keepstep.core.job.failures.peer_faults import failure_behind, may_concern_earlier_worker
from keepstep.core.job.failures.worker_loss import member_lost
from keepstep.core.job.protection.copies import survives_without_workers
from keepstep.core.job.protection.placement import vacancies
from keepstep.core.job.protection.self_checks import why_unrecoverable
from keepstep.core.job.scheduling.migration import (
    drain_requested,
    end_drain,
    end_probation,
    migration_requested,
    why_reject_drain,
    why_reject_migration,
)
from keepstep.core.job.scheduling.probation import begin_probation, clear_probation
from keepstep.core.job.waiting import refill_later
from keepstep.core.network import signals as network
from keepstep.core.policy import xids
from keepstep.core.policy.engine import AffectedRanks, Decision, Place, PostponedHealthSignal, insert_bounded
from keepstep.core.policy.rules import SCHEDULERS, PolicyAction, Rule
from keepstep.core.policy.shared_signals import Symptom, symptom_of
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.membership import WorkerStage
from keepstep.core.state.scheduling.migrations import POLICY
from keepstep.core.state.scheduling.probation import Restriction

NOTE = "policy"
SCHEDULER_POLL_S = 35.0  # every node has asked its scheduler within this time


def signal_seen(state: JobState, event: SignalSeen, now_s: float) -> None:
    """Evaluate a signal. During setup, when ranks cannot migrate, defer the newest signal of each kind."""
    if event.node not in state.members.slots or state.phase.is_past_training:
        return
    _prolong_probations(state, event, now_s)
    if state.lifecycle.restarting or not state.progress.setup_over:
        key = (event.source, event.kind, event.code, event.node, event.slot, event.device)
        insert_bounded(state.policy.deferred, key, PostponedHealthSignal(event, now_s))
        return
    _evaluate(state, event, now_s, now_s)


def advance_policy(state: JobState, now_s: float) -> None:
    """Evaluate the signals that were deferred during setup, and end the probations whose signals have ceased."""
    for place in state.spare_pool.probations.take_due(now_s):
        end_probation(state, place, now_s)
    if (
        not state.policy.deferred
        or state.lifecycle.restarting
        or not state.progress.setup_over
        or state.phase.is_past_training
    ):
        return
    waiting, state.policy.deferred = state.policy.deferred, {}
    for event, seen_s in waiting.values():
        if event.node in state.members.slots:
            _evaluate(state, event, seen_s, now_s)


def restore_decision(state: JobState, body: Mapping[str, Any], clock_shift_s: float) -> None:
    """Restore a decision from an earlier controller's ledger entry."""
    state.policy.restored.append(body)
    state.policy.last_decision = int(body["decision"])
    if body["dry_run"]:
        return
    place = (str(body["node"]), body["slot"])
    if body["did"] not in (PolicyAction.ALERT, PolicyAction.IGNORE):
        signal = SignalSeen(**body["signal"])
        symptom = symptom_of(str(body["rule"]), signal)
        state.policy.shared.mark_handled(symptom, place[0], float(body["at_s"]) + clock_shift_s)
        if signal.source in SCHEDULERS and signal.severity != "info":
            state.policy.restored_warnings[signal.node] = (signal.kind, signal.device)
    if body["keep_out"]:
        _quarantine(state, _slots(state, place, str(body["keep_out"]), body["slots"]))
    if "probation_s" not in body:  # the end of a probation has its own entry
        lift_quarantine(state, [(str(node), int(slot)) for node, slot in body["innocent"]])


def _evaluate(state: JobState, event: SignalSeen, seen_s: float, now_s: float) -> None:
    engine = state.policy
    if event.source in SCHEDULERS:
        _follow_scheduler(state, event, now_s)
    decision = engine.judge(event, _affected_ranks(state, event), now_s)
    if engine.widespread is not None:
        _undo_drains(state, engine.widespread, now_s)
    if decision is None or _awaits_other_nodes(state, decision, now_s):
        return
    if not decision.rule.only_reports and (why := _why_misplaced(state, decision, seen_s)):
        decision = replace(decision, action=decision.rule.action, refused=why)
    may_pass = decision.rule.probation_s > 0
    if may_pass and decision.action is PolicyAction.DRAIN and event.node in state.moves.draining:
        return
    if _leaves_bad_link(decision):
        if event.node in state.moves.draining:
            return  # the signal repeats until the link is repaired
        if not decision.ranks and not state.has_members(event.node):
            # A drain would discard its spares for good. Placement avoids them while the finding lasts.
            reason = f"{decision.reason}; it runs no ranks, and its spares are used last"
            decision = replace(decision, action=PolicyAction.ALERT, reason=reason)
    dry = engine.policy.dry_run or state.config.observe
    if not dry and not decision.refused:
        decision = replace(decision, refused=_rejection_reason(state, decision) or "")
    engine.settle(decision, now_s)
    refused = decision.refused
    out = decision.rule.quarantine if not refused and decision.action is not PolicyAction.ALERT else "none"
    if decision.action is PolicyAction.QUARANTINE and not refused and out == "none":
        out = "slot" if event.slot is not None else "node"
    exonerated = [] if dry else [place for place in engine.exonerated if place[1] is not None]
    engine.exonerated.clear()
    slots = state.members.slots.get(event.node, 0)
    engine.last_decision += 1
    body = {
        "about": NOTE,
        "decision": engine.last_decision,
        **decision.body(),
        "keep_out": "" if out == "none" or may_pass else out,
        "slots": slots,
        "innocent": [list(place) for place in exonerated],
        **({"probation_s": decision.rule.probation_s} if may_pass else {}),
        "dry_run": dry,
        "at_s": now_s,
    }
    state.persist("note", body)
    insert_bounded(engine.verdicts, (event.node, event.slot), body)
    _log_decision(state, decision, dry)
    for node, slot in exonerated:
        if may_pass:
            end_probation(state, (node, slot), now_s)
        else:
            lift_quarantine(state, _slots(state, (node, slot), "slot", slots))
            _lift_own_exclusion(state, node)
            refill_later(state, now_s)
    if dry or refused:
        return
    if not may_pass:
        # A scheduler keeps the nodes that it drains out of service itself.
        if (out != "none" or decision.action is PolicyAction.DRAIN) and event.source not in SCHEDULERS:
            state.exclude(event.node, decision.reason)
        if out != "none":
            _quarantine(state, _slots(state, (event.node, event.slot), out, slots))
            _kill_quarantined_spares(state, now_s)
    elif decision.action not in (PolicyAction.ALERT, PolicyAction.IGNORE) and not _drains(decision):
        for place in _suspect_slots(state, decision.rule, event):
            begin_probation(state, place, Restriction.AVOIDED, decision.rule.probation_s, now_s)
    _execute(state, decision, engine.last_decision, now_s)


def _why_misplaced(state: JobState, decision: Decision, seen_s: float) -> str | None:
    """Return why the signal is no evidence against its place, or against the worker that runs there now."""
    if (victim := failure_behind(state, decision.signal, seen_s)) is not None:
        return f"the signal follows the failure of rank {victim.rank}"
    # A rule with a quarantine takes the signal for a fault of the GPU, which outlasts its process.
    if decision.rule.quarantine == "none" and may_concern_earlier_worker(state, decision.signal, seen_s):
        return "the signal may concern the slot's previous worker"
    return None


def _suspect_slots(state: JobState, rule: Rule, signal: SignalSeen) -> list[tuple[str, int]]:
    scope = "node" if rule.quarantine == "node" else "slot"
    return _slots(state, (signal.node, signal.slot), scope, state.members.slots[signal.node])


def _prolong_probations(state: JobState, signal: SignalSeen, now_s: float) -> None:
    """Start the time anew for the places whose symptom is still there."""
    probations = state.spare_pool.probations
    if not probations.current or signal.whose:
        return
    for rule in state.policy.policy.rules:
        if not rule.probation_s or not rule.matches(signal):
            continue
        if signal.slot is None or rule.action is PolicyAction.DRAIN or rule.quarantine == "node":
            probations.prolong((signal.node, None), now_s)
        for place in _suspect_slots(state, rule, signal):
            probations.prolong(place, now_s)


def _awaits_other_nodes(state: JobState, decision: Decision, now_s: float) -> bool:
    """Return whether to keep a spare node until it is known whether the scheduler is draining all nodes.

    The scheduler's signal repeats, so the decision is made again.
    """
    signal = decision.signal
    if signal.source not in SCHEDULERS or decision.action is not PolicyAction.DRAIN:
        return False
    if state.has_members(signal.node) or not state.has_workers(signal.node):
        return False
    reports_s = state.policy.shared.nodes(symptom_of(decision.rule.name, signal)).get(signal.node)
    return reports_s is not None and now_s < reports_s[0] + SCHEDULER_POLL_S


def _undo_drains(state: JobState, symptom: Symptom, now_s: float) -> None:
    """Release the nodes that were drained only because they reported a shared symptom before the others."""
    engine, workers = state.policy, state.members.workers
    affected = engine.shared.nodes(symptom)
    for node in sorted(state.moves.by_policy):
        if node not in affected or engine.shared.handled_s.get(node, {}).keys() != {symptom}:
            continue
        targets = [move.target for move in state.moves.by_rank.values() if move.unit == node]
        if targets and all(target is not None and workers[target].node not in affected for target in targets):
            continue
        engine.cancel_drain(symptom[0], node)
        end_drain(state, node, now_s)
        _lift_own_exclusion(state, node)


def _follow_scheduler(state: JobState, event: SignalSeen, now_s: float) -> None:
    """Use a node again when the scheduler returns it to service, unless it was also drained for another reason."""
    engine, node = state.policy, event.node
    warnings = engine.scheduler_warnings.setdefault(node, set())
    subject = (event.kind, event.device)
    if event.severity != "info":
        warnings.add(subject)
        return
    had_warned = subject in warnings or subject == engine.restored_warnings.get(node)
    warnings.discard(subject)
    was_last = had_warned and not warnings
    symptoms = engine.shared.handled_s.get(node, {})
    if was_last and node in state.moves.by_policy and {source for _, source, _ in symptoms} == {event.source}:
        for rule, _, _ in symptoms:
            engine.cancel_drain(rule, node)
        end_drain(state, node, now_s)


def _lift_own_exclusion(state: JobState, node: str) -> None:
    """Withdraw this job's exclusion of a node that has turned out not to be the cause, if it has no other fault."""
    exclusion = state.exclusions.by_machine.get(state.machine_of(node))
    is_restricted = node in state.moves.draining or any(name == node for name, _ in state.members.quarantined)
    if not is_restricted and (exclusion is None or exclusion.job == state.config.job):
        state.lift_exclusion(node)


def _log_decision(state: JobState, decision: Decision, dry: bool) -> None:
    ranks = decision.ranks
    subject = f" rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}" if ranks else ""
    if decision.action is PolicyAction.DRAIN:
        subject = f" {decision.signal.node}"
    what = f"{decision.action.value}{subject}"
    if decision.refused:
        state.log(f"policy: cannot {what}: {decision.refused}; {decision.reason}", "warning")
    elif dry:
        state.log(f"policy (dry run): would {what}; {decision.reason}", "warning")
    elif decision.action is not PolicyAction.IGNORE:
        state.log(f"policy: {what}; {decision.reason}", "warning", brief=_straggler_alert(decision))


def _straggler_alert(decision: Decision) -> str | None:
    """Word an alert about a slow rank without the policy's terms, since jobs without any policy file get it."""
    signal = decision.signal
    if decision.action is not PolicyAction.ALERT or signal.kind != "slow_rank" or not signal.detail:
        return None
    advice = f" ({decision.rule.why})" if decision.rule.why else ""
    return f"{signal.device or 'a rank'} of {signal.node} is slow: {signal.detail}{advice}"


def _affected_ranks(state: JobState, event: SignalSeen) -> AffectedRanks:
    newest, workers = state.newest, state.members.workers
    assert newest is not None
    here = []
    for rank, number in enumerate(newest.ranks):
        worker = workers.get(number)
        if worker is not None and worker.active and worker.node == event.node:
            here.append((rank, worker.slot))
    on_probation = state.spare_pool.probations.current
    return AffectedRanks(
        ranks=tuple(rank for rank, slot in here if event.slot in (None, slot)),
        node_ranks=tuple(rank for rank, _ in here),
        moving=tuple(state.moves.by_rank),
        job_ranks=state.config.world_size,
        job_nodes=len(state.members.slots),
        vacancies=tuple(vacancies(state)) if event.source in SCHEDULERS and event.severity != "info" else (),
        is_on_probation=(event.node, event.slot) in on_probation or (event.node, None) in on_probation,
    )


def _rejection_reason(state: JobState, decision: Decision) -> str | None:
    """Return why the decision cannot be executed now, or None."""
    match decision.action:
        case PolicyAction.MIGRATE:
            refusals = (why_reject_migration(state, rank, "") for rank in decision.ranks)
            return next((why for why in refusals if why is not None), None)
        case PolicyAction.DRAIN if _leaves_bad_link(decision):
            return _why_no_better_network(state, decision)
        case PolicyAction.DRAIN:
            return why_reject_drain(state, decision.signal.node)
        case PolicyAction.REBUILD:
            return _why_not_rebuild(state, decision)
    return None


def _leaves_bad_link(decision: Decision) -> bool:
    signal = decision.signal
    own_link = signal.source == network.SOURCE and signal.kind in (network.UPLINK_LOSS, network.UPLINK_DELAY)
    return own_link and decision.action is PolicyAction.DRAIN


def _why_no_better_network(state: JobState, decision: Decision) -> str | None:
    """Return why the ranks would gain nothing from leaving their node, or None.

    Losses are estimates, so a place counts as better only if it loses less than half as much.
    """
    node = decision.signal.node
    limit = state.node_health.impaired.get(node, 0.0) / 2
    places = [other for other in vacancies(state) if other != node]
    better = sum(
        other not in state.node_health.impaired or state.node_health.impaired[other] < limit
        for other in places
    )
    # Drains that were decided a moment ago have not claimed their targets yet.
    waiting = sum(move.target is None for move in state.moves.by_rank.values())
    if better >= len(decision.ranks) + waiting or (state.config.can_preempt and better == len(places)):
        return None
    return "too few spares and free slots have a better network"


def _why_not_rebuild(state: JobState, decision: Decision) -> str | None:
    """Return why the ranks cannot be rebuilt, or None. Their machine may hold the only copy of their state."""
    assert state.newest is not None
    lost = _lost(state, decision)
    if (why := why_unrecoverable(state, [state.newest.ranks[rank] for rank in lost])) is not None:
        return f"protection is off ({why}), so killing it would end the job"
    excluded_node = decision.signal.node if decision.rule.quarantine == "node" else ""
    room = sum(spare.node != excluded_node for spare in state.reserves())
    room += sum(node != excluded_node for node, _ in state.free_slots())
    if room < len(lost) + len(state.gone()):
        return "there is neither a spare nor a free slot to rebuild it on"
    killed = {state.newest.ranks[rank] for rank in lost}
    for rank in lost:
        if rank in state.protection.shards and not survives_without_workers(state, rank, killed):
            return f"rank {rank} has no live replica to rebuild from, and no complete mirror"
    return None


def _lost(state: JobState, decision: Decision) -> list[int]:
    """Return the ranks that a rebuild kills, which are those on the signal's own slot or node."""
    where = _affected_ranks(state, decision.signal)
    return [rank for rank in decision.ranks if rank in where.ranks]


def _drains(decision: Decision) -> bool:
    return decision.action is PolicyAction.DRAIN or (
        decision.action in (PolicyAction.REBUILD, PolicyAction.MIGRATE) and decision.rule.quarantine == "node"
    )


def _execute(state: JobState, decision: Decision, number: int, now_s: float) -> None:
    """Carry out a decision. Each drain, migration and victim records its `number` for the guarantee."""
    node, reason = decision.signal.node, decision.reason
    lost = _lost(state, decision) if decision.action is PolicyAction.REBUILD else []
    whole = _drains(decision)
    if whole and why_reject_drain(state, node) is None:
        drain_requested(state, DrainRequested(node=node, reason=reason, by=POLICY), now_s, decision=number)
        if decision.rule.probation_s:
            begin_probation(state, (node, None), Restriction.DRAINED, decision.rule.probation_s, now_s)
    if decision.action is PolicyAction.MIGRATE and not whole:
        for rank in decision.ranks:
            request = MigrationRequested(rank=rank, reason=reason, by=POLICY)
            migration_requested(state, request, now_s, decision=number)
    for rank in lost:
        assert state.newest is not None
        worker = state.members.workers[state.newest.ranks[rank]]
        member_lost(
            state,
            worker,
            "hardware",
            f"was declared lost: {reason}",
            now_s,
            None,
            reason,
            decision=number,
            may_follow_peer=xids.may_follow_peer(decision.signal),
        )
        if state.phase is not JobPhase.OVER:
            state.kill(worker.number, reason)


# ---- quarantined slots ---------------------------------------------------------------------------


def _slots(state: JobState, place: Place, out: str, slots: int) -> list[tuple[str, int]]:
    node, slot = place
    if out == "slot" and slot is not None:
        return [(node, slot)]
    return [(node, one) for one in range(slots)]


def _quarantine(state: JobState, places: list[tuple[str, int]]) -> None:
    for place in places:
        clear_probation(state, place)
    new = [place for place in places if place not in state.members.quarantined]
    state.members.quarantine(new)
    state.policy_quarantined.update(new)


def lift_quarantine(state: JobState, places: Iterable[tuple[str, int]]) -> None:
    """Lift the policy's quarantine of these slots."""
    lifted = [place for place in places if place in state.policy_quarantined]
    state.lift_policy_quarantine(lifted)


def _kill_quarantined_spares(state: JobState, now_s: float) -> None:
    """Kill the spares on slots that the policy has quarantined, and schedule replacements."""
    for worker in state.members.active():
        quarantined = (worker.node, worker.slot) in state.policy_quarantined
        if quarantined and worker.stage in (WorkerStage.STARTING, WorkerStage.IDLE):
            state.kill(worker.number, f"slot {worker.slot} of {worker.node} is quarantined by the policy")
            refill_later(state, now_s)
