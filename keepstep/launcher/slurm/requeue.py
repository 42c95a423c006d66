"""Stop a Slurm job with a checkpoint, and put it back into the queue."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from keepstep import clock
from keepstep.client.job import request
from keepstep.core.causes import EndCause
from keepstep.core.scheduling.requeue import MAX_REQUEUES_WITHOUT_PROGRESS, is_stalled
from keepstep.errors import KeepstepError
from keepstep.launcher.slurm.attempt import SlurmAttempt
from keepstep.launcher.slurm.exclusions import RequeueExclusions
from keepstep.ledger.checkpoints import ListedCheckpoint, list_checkpoints
from keepstep.platforms.api import SchedulerError
from keepstep.platforms.slurm import jobs

TIMEOUT_S = 300.0  # outlasts a restart or failover of slurmctld
RETRY_S = 5.0

LogLine = Callable[[str, str], None]


def request_stop(attempt: SlurmAttempt, reason: str, cause: EndCause | None) -> bool:
    """Ask the controller to save and stop, and return whether it agreed.

    Unlike a second signal, a second request does not skip the save.
    """
    # A container may have an earlier release, which ignores the query but rejects unknown keys in the body.
    path = "/api/stop" if cause is None else f"/api/stop?cause={cause}"
    try:
        request(attempt.run.latest(), path, {"reason": reason})
    except (KeepstepError, OSError):
        return False
    return True


def requeue(attempt: SlurmAttempt, reason: str, log_line: LogLine, *, counted: bool = True) -> bool:
    """Requeue the job unless that is futile, and return whether this attempt is being replaced or ended.

    Args:
        counted: Whether this requeue counts towards the limit on runs without progress.
    """
    subject = f"Slurm job {attempt.job}"
    checkpoint = checkpoint_to_resume(attempt)
    name = "" if checkpoint is None else checkpoint.name
    saved = "without a checkpoint" if checkpoint is None else f"with a checkpoint of step {checkpoint.step}"
    if not attempt.requeue:
        log_line(f"{reason}; {subject} is not requeued, because --no-requeue is set", "error")
        return False
    if counted and is_stalled([*attempt.earlier_requeues(), name]):
        count = MAX_REQUEUES_WITHOUT_PROGRESS + 1
        log_line(
            f"{reason}; {subject} is not requeued: {count} runs in a row saved no new checkpoint", "error"
        )
        return False
    with contextlib.suppress(OSError):  # a full disk must not keep the job out of the queue
        if counted:
            attempt.record_requeue(name)
    exclusions = RequeueExclusions(attempt, lambda text: log_line(text, "warning"))
    until_s = clock.running_s() + TIMEOUT_S
    while True:
        try:
            # scontrol would also revive a job that was cancelled, or interrupt the next attempt.
            record = jobs.describe(attempt.job)
            if record and record.restarts == attempt.restarts and (record.is_active or record.script_killed):
                log_line(f"{reason}: requeuing {subject} {saved}", "warning")
                jobs.requeue(attempt.job)
                exclusions.apply()
        except SchedulerError as error:
            if "pending execution" in error.stderr:  # another node was faster
                return True
            transient = error.timed_out or "contact" in error.stderr or "timed out" in error.stderr
            if not transient or clock.running_s() >= until_s:
                log_line(f"cannot requeue {subject}: {error}", "error")
                return False
            time.sleep(RETRY_S)
        else:
            return True


def checkpoint_to_resume(attempt: SlurmAttempt) -> ListedCheckpoint | None:
    """Return the checkpoint that a resume tries first: the newest, preferably without NaN weights."""
    try:
        entries = list_checkpoints(Path(attempt.checkpoint_dir)) if attempt.checkpoint_dir else []
    except OSError:
        return None
    usable = (entry for entry in entries if not entry.problem and not entry.abandoned)
    return min(usable, key=lambda entry: entry.has_nan, default=None)
