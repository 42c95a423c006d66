"""Judge the stopped workers and the silent nodes: wait for them, or give them up when the rule says so."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from keepstep.core.detection.rule import SETTLING_S, ActionTime, Symptom, WaitCosts, lossless_if, when_to_act
from keepstep.core.job.failures.node_failure import declare_lost, probe_deadlines, suspect_nodes
from keepstep.core.job.failures.partition import partitioned_nodes
from keepstep.core.job.protection.copies import holds_last_copy
from keepstep.core.job.protection.restart_budget import may_restart_all
from keepstep.core.job.suspicions.confirmation import confirm, confirmation_deadline_s, name_suspects
from keepstep.core.job.suspicions.costs import (
    awaited_mirror_nodes,
    has_copies_elsewhere,
    is_any_rank_waiting,
    ranks_of,
    recovery_s,
    script_timeout_s,
    why_not_lossless,
)
from keepstep.core.job.suspicions.records import record_given_up, record_suspicion
from keepstep.core.job.suspicions.workers import give_up_worker, stopped_suspects
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.suspicions import Awaited, GivenUpNode, Suspect, SuspectKey
from keepstep.core.timeouts import MAX_TIMEOUT_S

# A few suspects are judged on every event. With many, as when the controller's own network fails, that would starve
# its other work.
FEW_SUSPECTS = 32
CHECK_INTERVAL_S = 0.1
# Nobody continues a worker that `prove` or `doctor` has stopped, and their runs have time limits.
INJECTED_STOP_S = 60.0


def judge_suspects(state: JobState, now_s: float) -> None:
    """Apply the rule to all suspects, and set `state.suspicions.due_s`. Runs after every event."""
    suspicions = state.suspicions
    count = len(state.node_health.suspected) + len(state.node_health.partitions) + len(suspicions.stopped)
    if not (count or suspicions.pending or suspicions.due_s is not None):
        return
    if count > FEW_SUSPECTS and now_s < suspicions.checked_s + CHECK_INTERVAL_S:
        suspicions.due_s = suspicions.checked_s + CHECK_INTERVAL_S
        return
    suspicions.checked_s = now_s
    suspects: list[Suspect] = []
    if state.lifecycle.pending_exit is None and state.phase is not JobPhase.OVER:
        suspects += suspect_nodes(state, now_s)
        suspects += partitioned_nodes(state, now_s)
        suspects += stopped_suspects(state, now_s)
    deadlines = [*_judge(state, suspects, now_s), *(probe_deadlines(state, now_s) if suspects else ())]
    if suspicions.pending is not None:
        deadlines.append(confirmation_deadline_s(suspicions.pending, now_s))
    suspicions.due_s = min(deadlines, default=None)


def _judge(state: JobState, suspects: Sequence[Suspect], now_s: float) -> list[float]:
    """Give up the suspects whose time has come, and return the times at which to judge again."""
    suspicions = state.suspicions
    keys = {suspect.key for suspect in suspects}
    mirror_nodes = awaited_mirror_nodes(state)
    why_costly = why_not_lossless(state, keys, mirror_nodes, now_s)
    if why_costly:
        suspicions.lossless_since_s = None
    elif suspicions.lossless_since_s is None:
        suspicions.lossless_since_s = now_s
    needed = {key for key in keys if ranks_of(state, [key])} | mirror_nodes
    times = _action_times(state, suspects, needed, now_s)
    follows_failure = state.has_proven_failure()
    certain: dict[SuspectKey, Suspect] = {}
    to_confirm = []
    for suspect, time in times.items():
        if now_s < time.at_s:
            continue
        is_early = suspect.observation.symptom is not Symptom.PROOF and not time.is_timeout
        if is_early and suspect.key in needed and not state.config.observe:
            to_confirm.append(suspect)
        else:
            certain.setdefault(suspect.key, suspect)
    given_up = list(certain.values()) or confirm(state, to_confirm, keys, now_s)
    for suspect in given_up:
        _give_up(state, suspect, now_s)
        if suspect.key in needed and not follows_failure:
            _record(state, suspect, times[suspect], now_s)
    if given_up:
        return [now_s]  # the costs of the others have changed
    awaited = {suspect: time for suspect, time in times.items() if suspect.key in needed}
    _report_wait(state, awaited, why_costly, now_s)
    return [time.at_s for time in times.values() if time.at_s > now_s]


def _action_times(
    state: JobState, suspects: Sequence[Suspect], needed: Collection[SuspectKey], now_s: float
) -> dict[Suspect, ActionTime]:
    suspicions = state.suspicions
    ranks = ranks_of(state, needed)
    rank_costs = WaitCosts(
        timeout_s=script_timeout_s(state),
        lossless_since_s=suspicions.lossless_since_s,
        recovery_s=recovery_s(state, len(ranks)),
        nccl_retries_s=suspicions.nccl_retries_s,
    )
    spare_costs = WaitCosts(
        timeout_s=rank_costs.timeout_s, lossless_since_s=lossless_if(True), recovery_s=recovery_s(state, 0)
    )
    worker_timeout_s = _stopped_timeout_s(state, ranks)
    if ranks and not is_any_rank_waiting(state, ranks):
        suspicions.awaited_since_s = None
    elif suspicions.awaited_since_s is None:
        suspicions.awaited_since_s = now_s
    times = {}
    for suspect in suspects:
        observation = suspect.observation
        if observation.symptom is not Symptom.PROOF and suspicions.awaited_since_s is not None:
            # A silence costs nothing while all ranks share it.
            observation = replace(observation, since_s=max(observation.since_s, suspicions.awaited_since_s))
        if suspect.key not in needed:
            # A stopped spare must not be given a vacant rank, and must not keep the job from ending.
            is_in_the_way = isinstance(suspect.key, int) and (state.gone() or state.lifecycle.finishing)
            costs = replace(spare_costs, timeout_s=0.0) if is_in_the_way else spare_costs
        elif suspect.observation.since_s + SETTLING_S < suspicions.group_timed_out_s:
            costs = replace(rank_costs, timeout_s=0.0)
        elif isinstance(suspect.key, int):
            costs = replace(rank_costs, timeout_s=worker_timeout_s)
        else:
            timeout_s = _node_timeout_s(state, suspect.key, now_s)
            costs = rank_costs if timeout_s is None else replace(rank_costs, timeout_s=timeout_s)
        times[suspect] = when_to_act(observation, costs)
    return times


def _stopped_timeout_s(state: JobState, silent_ranks: Collection[int]) -> float:
    """Return how long stopped ranks get if they cannot be replaced without a loss."""
    config = state.config
    has_copies = has_copies_elsewhere(state, silent_ranks)
    if config.spare_timeout_is_set and not has_copies:
        return config.spare_timeout_s
    if config.is_test:
        return INJECTED_STOP_S
    # No timeout runs while no rank waits. Groups that Keepstep does not see enforce their own.
    if state.newest is None or not is_any_rank_waiting(state, silent_ranks):
        return MAX_TIMEOUT_S
    return config.hang_timeout_s if config.hang_timeout_s and has_copies else script_timeout_s(state)


def _node_timeout_s(state: JobState, node: str, now_s: float) -> float | None:
    """Return how long a node with ranks or an awaited mirror gets if that is not the script's timeout."""
    config = state.config
    absent = state.node_health.absent
    if node in absent and not state.nodes[node].accepts_probes and state.member_nodes() <= absent:
        return config.agent_wait_s  # no rank is known to have outlived the previous controller
    if state.has_proven_failure():
        # torchrun would have ended the job already. Only steps that would otherwise be lost are worth a long wait.
        can_roll_back = state.has_checkpoint and may_restart_all(state, now_s)
        has_last_copy = holds_last_copy(state, node) or not state.has_members(node)
        return config.spare_timeout_s if has_last_copy and not can_roll_back else config.agent_wait_s
    return config.spare_timeout_s if config.spare_timeout_is_set and holds_last_copy(state, node) else None


def _give_up(state: JobState, suspect: Suspect, now_s: float) -> None:
    if state.phase is JobPhase.OVER:
        return
    if isinstance(suspect.key, str):
        declare_lost(state, state.nodes[suspect.key], suspect.reason, now_s)
    else:
        report = state.suspicions.stopped.pop(suspect.key)
        if state.members.workers[suspect.key].active:  # unless its node has just been given up
            give_up_worker(state, replace(report, reason=suspect.reason), now_s)


def _record(state: JobState, suspect: Suspect, time: ActionTime, now_s: float) -> None:
    if suspect.observation.symptom is Symptom.PROOF or state.incident is None:
        return
    record_suspicion(state, suspect.observation, now_s, timed_out=time.is_timeout)
    if isinstance(suspect.key, str):
        timeout_at_s = suspect.observation.since_s + script_timeout_s(state)
        record_given_up(state, suspect.key, GivenUpNode(state.incident.number, timeout_at_s))


def _report_wait(
    state: JobState, times: dict[Suspect, ActionTime], why_costly: str | None, now_s: float
) -> None:
    """Put the wait for silent ranks into the status, and log it once."""
    suspicions = state.suspicions
    suspicions.logged &= {suspect.key for suspect in times}
    # The ranks of a node whose agent is away may be training.
    quiet_s = max(SETTLING_S, 2 * state.moves.step_timer.step_s)
    awaited = [
        suspect
        for suspect in times
        if suspect.observation.symptom is Symptom.STOPPED
        or (
            suspect.observation.symptom is Symptom.UNREACHABLE
            and now_s >= suspect.observation.since_s + quiet_s
        )
    ]
    # A silence costs nothing while all ranks share it.
    shared_until_s = now_s if suspicions.awaited_since_s is None else suspicions.awaited_since_s
    suspicions.silent_workers = {
        number: max(suspect.observation.since_s, shared_until_s)
        for suspect in awaited
        for number in ranks_of(state, [suspect.key])
    }
    if not awaited:
        if suspicions.silent is not None:
            suspicions.silent = None
            suspicions.silence_ended_s = now_s
        return
    first = awaited[0]
    text = f"{name_suspects(state, awaited)}, which does not respond"
    if isinstance(first.key, int):
        worker = state.members.workers[first.key]
        advice = f"kill -CONT {worker.pid} on" if worker.pid else "on"
        text = f"{name_suspects(state, awaited)}, which is stopped ({advice} {worker.node})"
    until_s = min(time.at_s for suspect, time in times.items() if suspect.key == first.key)
    suspicions.silent = Awaited(text, first.observation.since_s, until_s)
    if first.key not in suspicions.logged:
        suspicions.logged.update(suspect.key for suspect in awaited)
        outlook = f"because {why_costly}" if why_costly else "before replacing it"
        state.log(f"waiting up to {max(1.0, until_s - now_s):.0f} s for {text}, {outlook}", "warning")
