"""Ask a job's scheduler whether the job runs again. Its ledger cannot know: it may be cancelled in the queue."""

from __future__ import annotations

import functools
import os
import time
from dataclasses import dataclass

from keepstep.core.origin import SUBMIT_KUBERNETES, JobOrigin
from keepstep.ledger.rundir import RunDirectory

REQUEUED, ACTIVE, ENDED = "requeued", "active", "ended"
CACHE_S = 10.0  # the dashboard asks several times a second


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueState:
    """The scheduler's view of a job whose controller does not answer.

    Attributes:
        state: REQUEUED if a later run follows this one, ACTIVE while this run is allocated, or ENDED.
        detail: The scheduler's own words, such as "PENDING, Resources".
    """

    state: str
    detail: str


def queue_state(origin: JobOrigin, job: str) -> QueueState | None:
    """Return the state of the job named `job`, or None if it has no scheduler or that does not answer."""
    return _cached_state(origin, job, int(time.monotonic() / CACHE_S))


@functools.lru_cache(maxsize=1)
def _cached_state(origin: JobOrigin, job: str, period: int) -> QueueState | None:
    if origin.slurm_job is not None:
        return slurm_queue(origin.slurm_job, origin.slurm_restarts)
    return _kubernetes_queue(job) if origin.command == SUBMIT_KUBERNETES else None


def slurm_queue(job: str, restarts: int) -> QueueState | None:
    """Return what follows the run of a Slurm job that had been requeued `restarts` times. None if it is unknown."""
    from keepstep.platforms.api import SchedulerError
    from keepstep.platforms.slurm import jobs

    try:
        record = jobs.describe(job)
    except SchedulerError:
        return None
    if record is None:
        return QueueState(state=ENDED, detail="no longer listed")
    is_waiting = record.is_queued and record.reason not in ("", "None")
    detail = f"{record.state}, {record.reason}" if is_waiting else record.state
    if record.has_ended:
        return QueueState(state=ENDED, detail=detail)
    return QueueState(state=REQUEUED if record.restarts > restarts else ACTIVE, detail=detail)


def _kubernetes_queue(job: str) -> QueueState | None:
    """Only the controller's pod may ask, which is where `kubectl exec` runs the command."""
    from keepstep.platforms.kubernetes.api import JobsApi
    from keepstep.platforms.kubernetes.node_pods import is_suspended

    return QueueState(state=REQUEUED, detail="suspended") if is_suspended(JobsApi(os.environ), job) else None


def why_not_started(run: RunDirectory) -> str | None:
    """Return why the run directory of a submitted job has no ledger, or None if it belongs to no such job."""
    from keepstep.platforms.kubernetes.manifests import RUN_DIRECTORY

    if str(run) == RUN_DIRECTORY and "KUBERNETES_SERVICE_HOST" in os.environ:
        return "the job has not started yet: this pod's log says what it waits for"
    scripts = [path for path in run.path.glob("slurm/*.sbatch") if path.stem.isdecimal()]
    if not scripts:
        return None
    job = max(scripts, key=lambda path: path.stat().st_mtime).stem
    if (queue := slurm_queue(job, 0)) is None:
        return f"Slurm job {job} has not started training: see squeue --job {job}"
    if queue.state == ENDED:
        return f"Slurm job {job} has ended ({queue.detail}) before it started training"
    return f"Slurm job {job} has not started training yet ({queue.detail})"
