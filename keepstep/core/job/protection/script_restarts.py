"""Decide whether an unprotected script restarts from its own checkpoint, although --max-restarts is not given.

A first run cannot prove that the script resumes. It shows only that the script saves where its setup has looked.
That allows a restart, in which the ranks may change no checkpoint until they have loaded one. The job ends
unless that is the newest. `keepstep.transparent.restarting` collects the evidence.
"""

from __future__ import annotations

import signal

from keepstep.core.events import RestartChecked, ScriptSaveFound
from keepstep.core.launch import MODEL_AWARE
from keepstep.core.process_status import KEEPSTEP_EXITS, is_peer_error
from keepstep.core.state.incident import EXCEPTION, NAN, SCRIPT_SAVES
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker
from keepstep.core.state.recovery import DEFAULT_HEALTHY_S

NEEDS_FLAG = "all ranks are restarted only if --max-restarts is given"
_HEALTHY_PERIOD = f"running for {DEFAULT_HEALTHY_S / 60:.0f} minutes and saving a checkpoint"
_OUTSIDE_STATUSES = (-signal.SIGKILL, -signal.SIGTERM, -signal.SIGBUS)


def failure_outcome(state: JobState) -> str | None:
    """Complete "a failure ..." for an unprotected script. Returns None in model-aware and in observe mode."""
    config = state.config
    if config.observe or config.expects_init or state.members.launch.mode == MODEL_AWARE:
        return None
    if not config.max_restarts:
        return "would end the job, because --max-restarts is 0"
    if state.has_checkpoint:
        return "would roll the job back to a checkpoint"
    if config.launcher_forbids_restarts and config.default_restart_budget:
        return "would end the job, because the launcher's --max-restarts is 0"
    if not config.default_restart_budget:
        return f"would restart the script, within --max-restarts {config.max_restarts}"
    if (saves := state.script_restarts.saves) is not None:
        if state.script_restarts.count >= config.max_restarts:
            return f"would restart the script again only after {_HEALTHY_PERIOD}, or with --max-restarts"
        return (
            f"would restart the script, which must then load its newest checkpoint in {saves.folder}. "
            "The script's own errors do that only with --max-restarts"
        )
    return "would end the job: the script is not known to load its own checkpoint. If it does, pass --max-restarts"


def with_outcome(state: JobState, text: str) -> str:
    """Append `failure_outcome` to a line which says that the job is unprotected."""
    outcome = failure_outcome(state)
    return text if outcome is None else f"{text}. A failure {outcome}"


def script_save_found(state: JobState, event: ScriptSaveFound, *, is_protected: bool) -> None:
    """Record that the script has saved a checkpoint where its setup had looked for one."""
    restarts = state.script_restarts
    if restarts.has_saved or not _is_running_rank(state, event.worker):
        return
    is_first = restarts.saves is None
    restarts.saves = restarts.saves or event.saves
    restarts.has_saved = True
    _persist(state)
    if is_first and not is_protected and (outcome := failure_outcome(state)):
        state.log(f"the script has saved a checkpoint where its setup looks for one: a failure {outcome}")


def why_no_script_restart(state: JobState, now_s: float) -> str | None:
    """Return why the failure at hand does not restart the unprotected script by default, or None if it does."""
    config = state.config
    if state.script_restarts.saves is None or not config.restarts_resuming_script:
        return f"as under torchrun, {NEEDS_FLAG}"
    if _may_be_scripts_failure(state):
        return f"the script may be the cause, so {NEEDS_FLAG}"
    if any(worker.status == 0 for worker in _rank_workers(state).values()):
        return f"a rank has finished the script, whose results may be written, so {NEEDS_FLAG}"
    if (count := _recent_restarts(state, now_s)) >= config.max_restarts:
        return f"the script was restarted {count} times without {_HEALTHY_PERIOD}. To allow more, pass --max-restarts"
    return None


def _may_be_scripts_failure(state: JobState) -> bool:
    """One failure makes all unprotected ranks fail, and their reports arrive in any order. So look at all of them."""
    incident = state.incident
    ranks = _rank_workers(state)
    victims = [] if incident is None else [victim for victim in incident.victims if victim.worker in ranks]
    if incident is not None and incident.cause in (EXCEPTION, NAN):
        return True
    # The exit statuses of these say nothing, because Keepstep has killed them.
    declared = {victim.worker: victim for victim in victims if victim.cause != "death"}
    if any(victim.cause != EXCEPTION and not is_peer_error(victim.reason) for victim in declared.values()):
        return False
    exited = [worker for number, worker in ranks.items() if not worker.active and number not in declared]
    if any(worker.status in (None, *_OUTSIDE_STATUSES) or worker.machine_error for worker in exited):
        return False
    # Only collectives have failed. That is the network's fault, unless a rank has left or is leaving.
    is_leaving = state.lifecycle.ending is not None or bool(state.recovery.announced_exits)
    return is_leaving or any(worker.status not in KEEPSTEP_EXITS for worker in exited)


def _recent_restarts(state: JobState, now_s: float) -> int:
    """Steps prove no progress here: a restart may lose them, and those in a CUDA graph are not counted."""
    restarts = state.script_restarts
    return 0 if restarts.has_saved and now_s >= restarts.last_s + DEFAULT_HEALTHY_S else restarts.count


def begin_script_restart(state: JobState, now_s: float) -> str:
    """Count the restart, have the next ranks check it, and return what they start from."""
    restarts = state.script_restarts
    assert restarts.saves is not None
    restarts.count = _recent_restarts(state, now_s) + 1
    restarts.last_s = now_s
    restarts.has_saved = False
    restarts.is_checking = True
    restarts.reports = {}
    _persist(state)
    if state.incident is not None:
        state.incident.evidence[SCRIPT_SAVES] = restarts.saves.folder
        state.persist("incident_phase", state.incident.body())
    return f"the script's own checkpoint in {restarts.saves.folder}"


def restart_checked(state: JobState, event: RestartChecked, now_s: float) -> None:
    """Collect a restarted rank's report, and end the job unless all continue from the newest checkpoint."""
    restarts = state.script_restarts
    if not _is_running_rank(state, event.worker):
        return
    if event.rejection is not None:
        reject_restart(state, event.rejection, now_s)
        return
    if not restarts.is_checking or event.worker in restarts.reports:
        return
    restarts.reports[event.worker] = event.updates
    if event.path is not None:
        state.log(f"the script has loaded {event.path}. Steps are numbered from 0 again")
    if len(restarts.reports) < state.config.world_size:
        return
    # Without a counter, a rank has loaded no optimizer state, unless no rank's optimizer counts.
    reported = restarts.reports.values()
    counters = sorted({updates or 0 for updates in reported}) if any(reported) else []
    limit = state.config.max_restarts
    if len(counters) > 1:
        reject_restart(
            state, f"its ranks have loaded different steps, {counters[0]} to {counters[-1]}", now_s
        )
    elif counters and restarts.loaded_updates == counters * limit:
        reject_restart(state, f"it has loaded step {counters[0]} after {limit + 1} restarts in a row", now_s)
    else:
        restarts.loaded_updates = [*restarts.loaded_updates, *counters][-limit:]
        restarts.is_checking = False
        _persist(state)
        if not event.is_commit_point and not state.gone():  # otherwise the first commit closes the incident
            state.close_incident(now_s, "rollback")


def reject_restart(state: JobState, why: str, now_s: float) -> None:
    """End the job with the exit code of the failure that has caused the restart."""
    reason = f"the restarted script was stopped: {why}. If that is intended, pass --max-restarts"
    state.end(state.recovery.last_exit_code or 1, reason, now_s)


def _rank_workers(state: JobState) -> dict[int, Worker]:
    numbers = state.member_ranks if state.generations else state.members.launch.ranks
    return {number: state.members.workers[number] for number in numbers}


def _is_running_rank(state: JobState, number: int) -> bool:
    is_rank = state.is_member(number) if state.generations else number in state.members.launch.ranks
    return is_rank and state.members.workers[number].active


def _persist(state: JobState) -> None:
    state.persist("note", {"about": "script_restarts", **state.script_restarts.body()})
