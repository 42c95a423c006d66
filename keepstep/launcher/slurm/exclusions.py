"""Keep a queued Slurm job off excluded machines, and notice when Slurm returns one to service.

Nothing of a job runs while it is queued, so it avoids a machine only if it can start without. One that it gets
nevertheless is drained when its agent joins.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from keepstep.core.scheduling.replenishment import with_repair_progress
from keepstep.core.types import Exclusion
from keepstep.errors import KeepstepError
from keepstep.launcher.slurm.attempt import FOLDER, SlurmAttempt
from keepstep.ledger.exclusions import ExclusionRecord
from keepstep.platforms.api import SchedulerError
from keepstep.platforms.slurm import jobs
from keepstep.platforms.slurm.nodes import node_states
from keepstep.system import private_files

_SUFFIX = ".excluded"


def watch_repairs(record: ExclusionRecord, exclusions: Collection[Exclusion]) -> list[Exclusion]:
    """Store how far each repair has come, and return the exclusions of this cluster. Raises SchedulerError."""
    states = node_states([exclusion.node for exclusion in exclusions])
    found = []
    for exclusion in exclusions:
        if exclusion.node in states:
            found.append(updated := with_repair_progress(exclusion, states[exclusion.node]))
            if updated != exclusion:
                with contextlib.suppress(OSError):  # the controller reports a record that it cannot write
                    record.replace(exclusion, updated)
    return found


def exclude_option(own_excluded: Sequence[str], machines: Sequence[str]) -> str:
    """Return sbatch's option to avoid `machines`. It replaces the user's own option, so it repeats those nodes."""
    return f"--exclude={','.join([*own_excluded, *machines])}"


def exclusions_for_queue(
    record: ExclusionRecord, options: Sequence[str], own_excluded: Sequence[str], warn: jobs.Warn
) -> list[Exclusion]:
    """Return the exclusions under which a job should wait in the queue. Errors only cause a warning.

    Args:
        options: The job's options for sbatch.
        own_excluded: The nodes that the user has excluded from this job.
    """
    try:
        exclusions = watch_repairs(record, record.read(warn).values())
        broken = [exclusion for exclusion in exclusions if not exclusion.repaired]
    except (OSError, SchedulerError) as error:
        warn(f"cannot apply the exclusions in {record.directory}: {error}")
        return []
    if not broken:
        return []
    names = [exclusion.node for exclusion in broken]
    try:
        jobs.check_schedulable([*options, exclude_option(own_excluded, names)])
    except SchedulerError as error:
        warn(
            f"the job may get the excluded nodes {', '.join(names)}, because it cannot start without ({error})"
        )
        return []
    return broken


class QueuedExclusions:
    """The machines that Keepstep, and not the user, has put on a Slurm job's list of excluded nodes."""

    def __init__(self, run_dir: Path, job: str) -> None:
        self._job = job
        self._file = run_dir / FOLDER / f"{job}{_SUFFIX}"

    def machines(self) -> set[str]:
        try:
            return set(self._file.read_text(errors="replace").split())
        except OSError:
            return set()

    def remember(self, machines: Iterable[str]) -> None:
        with contextlib.suppress(OSError):  # they then stay excluded from this job, like the user's own
            if text := "".join(f"{machine}\n" for machine in sorted(machines)):
                private_files.write(self._file, text)
            else:
                self._file.unlink(missing_ok=True)

    def own_excluded(self) -> list[str]:
        """Return the nodes that the user has excluded from the job. Raises SchedulerError."""
        return sorted(set(jobs.excluded_nodes(self._job)) - self.machines())

    def update(self, own_excluded: Sequence[str], machines: Collection[str]) -> None:
        """Replace the machines on the list of a job that is queued. Raises SchedulerError."""
        if set(machines) != self.machines():
            jobs.set_excluded_nodes(self._job, [*own_excluded, *machines])
            self.remember(set(machines).difference(own_excluded))


class RequeueExclusions:
    """Brings a job's excluded nodes up to date at a requeue. Errors only cause a warning.

    Slurm changes the list only once the job is queued, and by then it is ending this process. So the constructor
    asks all questions before the requeue, and `apply` makes one call after it.
    """

    def __init__(self, attempt: SlurmAttempt, warn: jobs.Warn) -> None:
        self._queued = QueuedExclusions(attempt.run.path, attempt.job)
        self._warn = warn
        self._own_excluded: list[str] = []
        self._machines = self._queued.machines()
        if self._machines or os.path.isdir(attempt.exclusions_dir):
            with self._warning():
                self._own_excluded = self._queued.own_excluded()
                record = ExclusionRecord(Path(attempt.exclusions_dir))
                exclusions = exclusions_for_queue(record, attempt.sbatch_options, self._own_excluded, warn)
                self._machines = {exclusion.node for exclusion in exclusions}

    def apply(self) -> None:
        # Slurm now sends SIGTERM to every process of the job. scontrol inherits the mask.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        try:
            with self._warning():
                self._queued.update(self._own_excluded, self._machines)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    @contextlib.contextmanager
    def _warning(self) -> Iterator[None]:
        try:
            yield
        except KeepstepError as error:
            self._warn(f"cannot change the job's excluded nodes: {error}")


def readmit_to_queued_jobs(machine: str, run_dirs: Iterable[Path], warn: jobs.Warn) -> None:
    """Take a machine off the lists of the queued jobs of these run directories."""
    for run_dir in run_dirs:
        for file in (run_dir / FOLDER).glob(f"*{_SUFFIX}"):
            queued = QueuedExclusions(run_dir, file.stem)
            if machine not in queued.machines():
                continue
            try:
                if (record := jobs.describe(file.stem)) is None:
                    queued.remember(())
                elif record.is_queued:
                    queued.update(queued.own_excluded(), queued.machines() - {machine})
            except SchedulerError as error:
                warn(f"Slurm job {file.stem} may still avoid {machine}: {error}")
