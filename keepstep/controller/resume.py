"""Loads the ledger, token, address and job spec of a run whose controller has died.

Training continues in the meantime, and the agents reconnect to the same address. `JobMachine.resume`
interprets the ledger.
"""

from __future__ import annotations

import json
import time
from dataclasses import dataclass, replace
from typing import Any

from keepstep import clock
from keepstep.core.actions import Persist
from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.job_config import JobConfig
from keepstep.errors import UsageError, WireError
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger, LedgerEntry
from keepstep.platforms.scheduler_variables import SCHEDULER_VARIABLE
from keepstep.system import private_files
from keepstep.wire.codec import as_json, stored_job_spec
from keepstep.wire.messages import JobSpec

SAME_CLOCK_S = 1.0  # smaller differences come from write latency or wall clock adjustments

# Fields that identify a job. The others (spares, mode, limits) may change on resume.
_IDENTITY = ("script", "args", "world_size", "min_nodes", "launch")


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumedRun:
    """A run to resume. `ledger` is open and locked, and the caller must close it."""

    ledger: Ledger
    entries: tuple[LedgerEntry, ...]
    spec: JobSpec
    token: str
    host: str
    port: int

    def machine(self, config: JobConfig) -> JobMachine:
        """Rebuild the state machine from the ledger. Raises UsageError if the job cannot be resumed."""
        try:
            entries = [Persist(kind=entry.kind, body=entry.value()) for entry in self.entries]
            return JobMachine.resume(config, entries, clock_shift_s=self._clock_shift_s())
        except (ValueError, KeyError, TypeError) as error:
            raise UsageError(f"{self.ledger.path} does not describe a resumable job: {error}") from None

    def _clock_shift_s(self) -> float:
        """Return the offset from the previous controller's clock to this one, using the ledger's wall times.

        The clocks differ after a reboot, a failover or a pause. The latest incident decides, because it may be open.
        """
        for kind, field in (("incident", "opened_s"), ("note", "at_s")):
            for entry in reversed(self.entries):
                if entry.kind == kind and f'"{field}":' in entry.body and field in (body := entry.value()):
                    written_s = clock.running_s() - (time.time() - entry.time_s)
                    shift_s = written_s - float(body[field])
                    return shift_s if abs(shift_s) > SAME_CLOCK_S else 0.0
        return 0.0


def save_job_file(
    run_dir: RunDirectory,
    spec: JobSpec,
    host: str,
    port: int,
    restart_command: str = "",
    *,
    ranks_beside: bool = False,
) -> None:
    """Save what the next controller needs in addition to the ledger. Raises OSError.

    `restart_command` is the restart command to show to users. `ranks_beside` means that the ranks of one node exit with
    this controller.
    """
    body = {"spec": as_json(spec), "host": host, "port": port, "ranks_beside": ranks_beside}
    body |= {"again": restart_command} if restart_command else {}
    private_files.replace(run_dir.job_file, json.dumps(body, indent=2) + "\n", is_secret=True)


def open_run(
    run_dir: RunDirectory, spec: JobSpec, *, job: str | None = None, token: str | None = None
) -> ResumedRun:
    """Open a run whose controller is gone. Raises UsageError if it cannot be resumed.

    `spec` must match the stored job in its identifying fields. `job` is the job name, if the user gave one.
    If `token` is None, it is read from the run directory.
    """
    ledger = Ledger(run_dir.ledger, take_over=True)  # raises if another controller holds the lock
    try:
        entries = tuple(ledger.entries())
        check = ledger.verify()
        if check.flaw is not None:
            raise UsageError(f"{ledger.path} is damaged and cannot be resumed: {check.flaw}")
        if (end := ledger.first("end")) is not None:
            code = end.value().get("exit_code")
            raise UsageError(
                f"{run_dir.path} already holds a run that has ended (exit code {code}): choose another "
                "--log-dir"
            )
        stored, host, port = read_job_file(run_dir)
        _compare(run_dir, stored, spec, job)
        if token is None:
            token = _token(run_dir)
        env = dict(stored.env)
        if SCHEDULER_VARIABLE in spec.env:  # the run may continue in another allocation
            env[SCHEDULER_VARIABLE] = spec.env[SCHEDULER_VARIABLE]
        merged = replace(spec, job=stored.job, working_dir=stored.working_dir, env=env)
        merged = replace(merged, checkpoints=_resumed_checkpoints(run_dir, stored, spec))
        return ResumedRun(ledger=ledger, entries=entries, spec=merged, token=token, host=host, port=port)
    except BaseException:
        ledger.close()
        raise


def has_ended(ledger: Ledger) -> bool:
    """Return whether this controller has recorded the job's end, after which it must not be resumed."""
    return "end" in ledger.kinds_written


def read_job_file(run_dir: RunDirectory) -> tuple[JobSpec, str, int]:
    """Return the job spec, and the host and port of its controller. Raises UsageError."""
    try:
        raw: Any = json.loads(run_dir.job_file.read_text())
        spec = stored_job_spec(raw["spec"])
        if not isinstance(spec, JobSpec):
            raise WireError("not a job spec")
        return spec, str(raw["host"]), int(raw["port"])
    except (OSError, ValueError, KeyError, TypeError, WireError) as error:
        raise UsageError(
            f"{run_dir.path} already holds a run that cannot be resumed ({run_dir.job_file.name}: "
            f"{error}): choose another --log-dir"
        ) from None


def _compare(run_dir: RunDirectory, stored: JobSpec, spec: JobSpec, job: str | None) -> None:
    differing = [name for name in _IDENTITY if getattr(stored, name) != getattr(spec, name)]
    if job is not None and job != stored.job:
        differing.insert(0, "job")
    if differing:
        name = differing[0]
        before, now = getattr(stored, name), job if name == "job" else getattr(spec, name)
        raise UsageError(
            f"{run_dir.path} holds a different, unfinished job: its {name} is {before!r}, not {now!r}. "
            "Choose another --log-dir, or start the controller with the original arguments"
        )


def _resumed_checkpoints(run_dir: RunDirectory, stored: JobSpec, spec: JobSpec) -> CheckpointSpec | None:
    """Return the checkpoint settings. Running workers keep the directory and the names that they were given."""
    old, new = stored.checkpoints, spec.checkpoints
    if old is None and new is None:
        return None
    if old is None or new is None or old.directory != new.directory:
        before = "no --checkpoint-dir" if old is None else f"--checkpoint-dir {old.directory}"
        raise UsageError(
            f"{run_dir.path} holds an unfinished job that was started with {before}. Choose another --log-dir, "
            "or start the controller with the original arguments"
        )
    return replace(new, run=old.run, apply_changes=old.apply_changes)


def _token(run_dir: RunDirectory) -> str:
    try:
        return run_dir.token_file.read_text().strip()
    except OSError as error:
        raise UsageError(
            f"cannot read the token of the run in {run_dir.path} ({error.strerror}): pass it with "
            "--token-file"
        ) from None
