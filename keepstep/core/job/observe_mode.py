"""Observe mode: detect failures and record the decisions without acting on them.

Each failure becomes an incident whose `would` field says what would have been done. The job behaves as it
does without Keepstep, so the first worker death ends it with that worker's exit code.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from keepstep.core.causes import KilledBy
from keepstep.core.events import WorkerSuspected
from keepstep.core.job.protection.placement import choose_replacements, group_of
from keepstep.core.process_status import exit_code_of
from keepstep.core.state.generations import vacant_ranks
from keepstep.core.state.incident import Incident, Victim
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker
from keepstep.core.state.nodes import NodeState
from keepstep.exit_codes import EXIT_PEER_LOST


def observe(state: JobState, now_s: float, *, held: bool) -> None:
    """End the job if a worker has died, or record a failure report without acting on it.

    If `held` is True, a suspect node may explain the report and is investigated first.
    """
    gone = [number for number in state.gone() if state.members.workers[number].status != 0]
    causes = [number for number in gone if state.members.workers[number].status != EXIT_PEER_LOST]
    if causes:
        if state.recovery.gather_until_s is not None and now_s < state.recovery.gather_until_s:
            return
        _end_with(state, causes, now_s)
    elif (
        state.recovery.failure_report is not None
        and not held
        and now_s >= state.recovery.failure_report.until_s
    ):
        failure_report = state.recovery.failure_report
        state.recovery.dismiss_report()
        lost = [node.name for node in state.suspects() if node.loss_logged and state.has_members(node.name)]
        if lost:  # already reported as a separate incident
            if gone:
                state.end(1, f"node {', '.join(lost)} is lost; no recovery in observe mode", now_s)
            return
        reason = f"{state.name(failure_report.worker)} reports: {failure_report.reason}; no worker died"
        incident = state.open_incident("complaint", reason, now_s, failure_report.failed_s, None)
        _close(state, incident, _same_map(state), now_s)
        if gone:
            state.end(1, f"{reason}; no recovery in observe mode", now_s)


def observe_node(state: JobState, node: NodeState, reason: str, now_s: float) -> None:
    """Record that a node would be declared lost. Its workers keep running, and its agent may still return."""
    lost = [worker for worker in state.members.of_node(node.name) if state.is_member(worker.number)]
    if not lost:
        found = f"node {node.name} is lost: {reason}"
        observe_spare(
            state, "node", found, f"would declare node {node.name} lost; no rank is affected", now_s
        )
        return
    for worker in lost:
        text = f"{state.name(worker.number)} was lost with node {node.name} ({reason})"
        incident = state.open_incident(
            "node", text, now_s, min(node.since_s, now_s), victim_of(state, worker, "node", text)
        )
    _close(state, incident, _replacement(state, [worker.number for worker in lost]), now_s)


def observe_spare(state: JobState, cause: str, found: str, would: str, now_s: float) -> None:
    """Record an incident for a spare, or a node without ranks, that would have been removed."""
    if state.incident is not None:  # a rank's incident is still collecting victims
        state.log(f"observe: {found}: {would}", "warning")
        return
    incident = state.open_incident(cause, found, now_s, None, None)
    _close(state, incident, _would(would, course="no_rank_touched"), now_s)


def observe_suspect(state: JobState, worker: Worker, event: WorkerSuspected, now_s: float) -> None:
    """Record a suspected worker without killing it, once for each step in which it stalls."""
    if state.observed.get(worker.number) == worker.step:
        return
    state.observed[worker.number] = worker.step
    name = state.name(worker.number)
    if not state.is_member(worker.number):
        found, text = (
            f"{name} is considered failed: {event.reason}",
            f"would kill and replace {name}; no rank is affected",
        )
        observe_spare(state, "suspicion", found, text, now_s)
        return
    victim = victim_of(state, worker, "suspicion", f"{name} is considered failed: {event.reason}")
    incident = state.open_incident("suspicion", victim.reason, now_s, event.first_evidence_s, victim)
    incident.evidence[str(worker.number)] = dict(event.evidence)
    _close(state, incident, _replacement(state, [worker.number], fence=True), now_s)


def observe_hardware(state: JobState, worker: Worker, summary: str, now_s: float) -> None:
    """Record that a rank with a hardware error would be replaced. The job then ends as for a script error."""
    reason = f"{state.name(worker.number)} failed with a hardware error ({summary})"
    victim = victim_of(state, worker, "hardware", reason)
    incident = state.open_incident("hardware", reason, now_s, None, victim)
    _close(state, incident, _replacement(state, [worker.number]), now_s)


def victim_of(
    state: JobState, worker: Worker, cause: str, reason: str, lost_s: float | None = None
) -> Victim:
    """Build the `Victim` for a member that has exited or was declared lost."""
    rank = state.rank_of(worker.number)
    assert rank is not None
    return Victim(
        worker=worker.number,
        rank=rank,
        node=worker.node,
        cause=cause,
        reason=reason,
        step=worker.step,
        status=worker.status,
        lost_s=lost_s,
        killed_by=KilledBy.OOM_KILLER if worker.oom_killed else None,
    )


def _end_with(state: JobState, causes: Sequence[int], now_s: float) -> None:
    incident = state.incident
    why = incident.reason if incident is not None else "a worker was lost"
    first = incident.victims[0].worker if incident is not None and incident.victims else causes[0]
    code = exit_code_of(state.members.workers[first].status) or 1
    if incident is not None:
        _close(state, incident, _replacement(state, causes), now_s)
    state.end(code, f"{why}; no recovery in observe mode", now_s)


def _close(state: JobState, incident: Incident, would: dict[str, Any], now_s: float) -> None:
    incident.would = would
    state.close_incident(now_s, "observed")
    state.log(f"observe: incident {incident.number}: {incident.reason}: {would['text']}", "warning")


def _same_map(state: JobState) -> dict[str, Any]:
    assert state.newest is not None
    number = state.newest.number + 1
    if not state.progress.setup_over:
        return _restart("would restart all ranks from the start of the script")
    text = f"would reconnect the same workers as generation {number} and retry the current step"
    return _would(text, generation=number, course="same_map", recomputed=1)


def _replacement(state: JobState, gone: Sequence[int], *, fence: bool = False) -> dict[str, Any]:
    newest = state.newest
    assert newest is not None
    begin = (
        f"would fence and kill {', '.join(f'worker {number}' for number in gone)}, then "
        if fence
        else "would "
    )
    if not state.progress.setup_over:
        return _restart(f"{begin}restart all ranks from the start of the script (failure during setup)")
    vacant = vacant_ranks(newest, gone)
    orphans = [rank for rank in vacant if not _has_replica(state, rank, vacant)]
    if orphans and state.config.redundancy == "off":
        ranks = ", ".join(map(str, orphans))
        text = f"{begin}restart the script from its own checkpoint: rank {ranks} has no live replica"
        return _would(text, course="rollback", lost=state.progress.published)
    spares = [worker for worker in state.spares() if worker.number not in gone]
    grouped = [rank for rank in vacant if group_of(state, rank)]
    vacant = tuple(rank for rank in vacant if rank not in grouped)
    served = vacant[: len(spares)]
    chosen = dict(zip(served, choose_replacements(state, served, spares), strict=True))
    parts = [f"promote worker {worker} to rank {rank}" for rank, worker in chosen.items()]
    if grouped:
        ranks = ", ".join(map(str, grouped))
        parts.append(f"restart rank {ranks} on the same node, or else move that node's ranks to a spare node")
    if missing := vacant[len(served) :]:
        ranks = ", ".join(map(str, missing))
        parts.append(f"start a worker for rank {ranks} on a free slot, or wait for one (no spare)")
    if orphans:  # observe mode builds no mirrors, so it cannot tell whether memory allows them
        parts.append(f"rebuild rank {', '.join(map(str, orphans))} from its mirror, if there is one")
    number = newest.number + 1
    steps = "0 committed steps lost, at most 1 recomputed"
    text = f"{begin}start generation {number} and {' and '.join(parts)}; {steps}"
    return _would(text, generation=number, chosen=chosen, vacant=missing, course="rebuilt", recomputed=1)


def _has_replica(state: JobState, rank: int, vacant: Sequence[int]) -> bool:
    """Return whether a live rank holds the same shard. Assume so if the shard is unknown."""
    shard = state.protection.shards.get(rank)
    if shard is None:
        return True
    return any(other not in vacant and held == shard for other, held in state.protection.shards.items())


def _restart(text: str) -> dict[str, Any]:
    return _would(text, course="restarted_in_setup")


def _would(
    text: str,
    *,
    course: str,
    generation: int | None = None,
    chosen: dict[int, int] | None = None,
    vacant: Sequence[int] = (),
    lost: int = 0,
    recomputed: int = 0,
) -> dict[str, Any]:
    return {
        "text": text,
        "course": course,
        "generation": generation,
        "replacements": {str(rank): worker for rank, worker in (chosen or {}).items()},
        "without_worker": list(vacant),
        "steps_lost": lost,
        "steps_recomputed": recomputed,
    }
