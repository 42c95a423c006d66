"""The process that the batch script runs: it starts the controller and the nodes, and decides how the job ends.

The outcome comes from the ledger, because srun's exit code reflects every node that failed on the way.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from keepstep import clock
from keepstep.client.job import get_json
from keepstep.client.queues import REQUEUED, slurm_queue
from keepstep.config.auth import FILE_VARIABLE, TOKEN_VARIABLE
from keepstep.config.options import RunOptions, format_host, resolve_run_options
from keepstep.config.settings import resolve
from keepstep.core.causes import EndCause
from keepstep.core.origin import slurm_resume_advice
from keepstep.core.scheduling.requeue import JobEnd, reason_to_requeue
from keepstep.core.state.nodes import AgentConnectionState
from keepstep.errors import KeepstepError, UsageError
from keepstep.exit_codes import EXIT_FAILED, EXIT_TEMPFAIL, EXIT_USAGE
from keepstep.launcher.archive import move_run_files
from keepstep.launcher.console import Terminal
from keepstep.launcher.slurm import node
from keepstep.launcher.slurm.attempt import SlurmAttempt
from keepstep.launcher.slurm.processes import POLL_S, Daemon, Signals
from keepstep.launcher.slurm.replacements import Replacements
from keepstep.launcher.slurm.requeue import LogLine, checkpoint_to_resume, request_stop, requeue
from keepstep.ledger.exclusions import DEFAULT_DIRECTORY
from keepstep.ledger.rundir import (
    DEFAULT_PARENT,
    Address,
    RunDirectory,
    is_storage_failure,
    make_named_directory,
    new_token,
)
from keepstep.ledger.store import Ledger, LedgerReader
from keepstep.platforms.api import SchedulerError, Submission
from keepstep.platforms.scheduler_variables import SCHEDULER_VARIABLE, of_batch_job
from keepstep.platforms.slurm import jobs
from keepstep.platforms.slurm.allocation import node_address, node_names
from keepstep.platforms.slurm.batch_script import BatchOptions, job_options
from keepstep.platforms.slurm.container import SlurmContainer, srun_command
from keepstep.system import private_files
from keepstep.system.paths import exists

STATUS_INTERVAL_S = 2.0
RANKS_PER_S = 256  # a large job's status is requested less often, because building it occupies the controller
# Added to --takeover-timeout: noticing a silent machine, the vote, and the new controller's start.
ELECTION_S = 45.0
STOP_MARGIN_S = 60.0
STORAGE_TIMEOUT_S = 600.0  # how long a job without a controller waits to read its ledger
NODES_EXIT_S = 5.0  # srun waits for a dead node until Slurm notices it
PREEMPTED = "the job is preempted"


class _StopDecision(NamedTuple):
    """Why the supervisor stops the job."""

    reason: str
    cause: EndCause | None


def given_settings(submission: Submission) -> dict[str, str]:
    """Return the flags for `keepstep run` as `keepstep.config.settings.resolve` takes them."""
    return {
        flag.name.replace("-", "_"): "yes" if flag.value is None else flag.value for flag in submission.flags
    }


def settings_of(submission: Submission) -> dict[str, Any]:
    """Return the job's settings, from its flags, the environment and the settings file."""
    return resolve(given_settings(submission), os.environ, Path.cwd(), submission.value_of("config"))


def run_directory(submission: Submission, job: str) -> Path:
    """Return the run directory of a Slurm job, which all its attempts share."""
    chosen: Path | None = settings_of(submission)["log_dir"]
    return (chosen or DEFAULT_PARENT / f"{submission.name}-{job}").absolute()


def exclusions_directory(submission: Submission) -> Path:
    """Return the record of excluded machines. By default, the jobs of one working directory share it."""
    chosen: Path | None = settings_of(submission)["exclusions_dir"]
    return (chosen or DEFAULT_DIRECTORY).absolute()


def container_of(submission: Submission, batch: BatchOptions, job: str) -> SlurmContainer | None:
    """Return the job's container, with the directories and files that its settings name. Raises UsageError."""
    if batch.container is None:
        return None
    settings = settings_of(submission)
    folders = [
        Path.cwd(),
        run_directory(submission, job),
        settings["checkpoint_dir"],
        settings["exclusions_dir"],
    ]
    named = (settings["file"].path, *settings.values())
    files = [path for path in named if isinstance(path, Path) and exists(path)]
    return batch.container.sharing([*filter(None, folders), *files])


def supervise(submission: Submission, batch: BatchOptions) -> int:
    """Run one attempt of the job, and return the batch script's exit code. Raises UsageError."""
    if not all(f"SLURM{name}" in os.environ for name in ("_JOB_ID", "_JOB_NODELIST", "D_NODENAME")):
        raise UsageError("this command is part of a batch script: submit the script with sbatch")
    signals, terminal = Signals(), Terminal()
    clock.watch_in_thread()
    try:
        return _Supervisor(submission, batch, signals, terminal.log_line).run()
    finally:
        terminal.close()


class _Supervisor:
    def __init__(
        self, submission: Submission, batch: BatchOptions, signals: Signals, log_line: LogLine
    ) -> None:
        self._submission, self._signals, self._log_line = submission, signals, log_line
        job, settings = os.environ["SLURM_JOB_ID"], settings_of(submission)
        run_dir = run_directory(submission, job)
        given = given_settings(submission)
        if batch.requeue and settings["checkpoint_dir"] is None and settings["mode"] != "observe":
            given["checkpoint_dir"] = str(run_dir / f"checkpoints-{job}")
        self._options = options = _resolve(submission, given)
        nodes, slots = (
            node_names(os.environ["SLURM_JOB_NODELIST"]),
            settings["slots"] or options.ranks_per_node,
        )
        can_fail_over = options.takeover_s > 0 and len(nodes) > 2
        self._attempt = SlurmAttempt(
            job=job,
            restarts=int(os.environ.get("SLURM_RESTART_COUNT", "0")),
            run_dir=str(run_dir),
            batch_host=os.environ["SLURMD_NODENAME"],
            nodes=nodes,
            training_nodes=submission.nodes,
            requeue=batch.requeue,
            checkpoint_dir="" if options.checkpoints is None else options.checkpoints.directory,
            failover_s=options.takeover_s + ELECTION_S if can_fail_over else 0.0,
            save_s=settings["checkpoint_timeout"] + options.stop_grace_s + STOP_MARGIN_S,
            agent_flags=[*submission.flags_for("agent"), f"--slots={slots}"],
            labels=dict(settings["labels"]),
            container=container_of(submission, batch, job),
            relays_node_state=bool(batch.container and {"auto", "slurm"} & {*settings["sources"]}),
            exclusions_dir=str(exclusions_directory(submission)),
            sbatch_options=job_options(submission, batch),
        )
        self._replacements = Replacements(self._attempt, submission, batch, slots, log_line)
        self._join_timeout_s, self._join_s = settings["join_timeout"], math.inf
        self._own_stop: _StopDecision | None = None  # also a reason to requeue
        self._leaving: set[str] = set()
        self._address: Address | None = None  # the last one that could be read
        self._rejected = False  # the agents rejected their options, and would do so again

    def run(self) -> int:
        attempt = self._attempt
        if attempt.restarts:
            self._replacements.cancel()
        if attempt.follows_another and _read_end_patiently(attempt.run) == JobEnd(exit_code=0):
            self._log_line("the job had finished before it was requeued", "info")
            return 0
        self._prepare()
        os.environ[SCHEDULER_VARIABLE] = of_batch_job(os.environ).encode()
        controller, srun = Daemon(self._controller_arguments(), attempt.container), None
        try:
            while controller.exit_code is None and attempt.run.address(dead=True) is None:
                time.sleep(POLL_S)
            if controller.exit_code is None:
                srun = self._start_nodes()
                end = self._watch(controller, srun)
            elif (end := _read_end_patiently(attempt.run)) is None:
                return controller.exit_code or EXIT_FAILED  # it has printed why it cannot start
        finally:
            attempt.mark_over()
            self._replacements.cancel()
            if srun is not None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    srun.wait(NODES_EXIT_S)
        return self._conclude(end)

    def _prepare(self) -> None:
        """Give this attempt its own ledger and token, so that a node left over from another one cannot join."""
        attempt = self._attempt
        try:
            if exists(attempt.run.ledger):
                if not attempt.follows_another:
                    Ledger(attempt.run.latest().ledger).close()  # raises if another job is using it
                moved = move_run_files(attempt.run.path, self._options)
                self._log_line(f"the previous run's logs were moved to {moved}", "info")
            attempt.run.withdraw_address()
            attempt.save(self._options.trust.token or new_token())
        except OSError as error:
            raise attempt.run.unwritable(error.strerror) from None
        if attempt.container and attempt.checkpoint_dir:
            try:
                private_files.make_users_directory(Path(attempt.checkpoint_dir))
            except OSError as error:
                raise UsageError(
                    f"cannot create --checkpoint-dir {attempt.checkpoint_dir} on the host: {error.strerror}"
                ) from None
        if attempt.container:  # it is mounted, so it must exist. The controller reports any problem.
            with contextlib.suppress(OSError):
                make_named_directory(Path(attempt.exclusions_dir))
        for name in (TOKEN_VARIABLE, FILE_VARIABLE):
            os.environ.pop(name, None)

    def _controller_arguments(self) -> list[str]:
        attempt, submission = self._attempt, self._submission
        host = format_host(node_address(attempt.batch_host))
        return [
            *(
                "controller",
                *submission.flags_for("controller"),
                f"--job={submission.name}",
                f"--bind={host}:0",
            ),
            *(f"--log-dir={attempt.run_dir}", f"--token-file={attempt.token_file}"),
            f"--exclusions-dir={attempt.exclusions_dir}",
            *([f"--checkpoint-dir={attempt.checkpoint_dir}"] if attempt.checkpoint_dir else []),
            *("--", submission.script, *submission.args),
        ]

    def _start_nodes(self) -> subprocess.Popen[bytes]:
        self._join_s = clock.running_s() + self._join_timeout_s
        command = [
            *srun_command(len(self._attempt.nodes), os.environ),
            *node.COMMAND,
            str(self._attempt.file),
        ]
        try:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL)
        except OSError as error:
            raise SchedulerError(f"cannot run srun: {error.strerror}") from None

    def _watch(self, controller: Daemon, srun: subprocess.Popen[bytes]) -> JobEnd | None:
        """Wait for the job's end. Return None if it has lost its controller for good."""
        attempt, status_s, alive_s, stopping = self._attempt, 0.0, clock.running_s(), False
        interval_s = max(STATUS_INTERVAL_S, self._options.world_size / RANKS_PER_S)
        replaced = False
        readable_since_s = -math.inf
        while True:
            now_s = clock.running_s()
            with contextlib.suppress(OSError):
                replaced = replaced or attempt.run.latest().path != attempt.run.path
            if controller.exit_code is None and not replaced:
                alive_s = now_s
            elif isinstance(end := _job_end(attempt.run), JobEnd):
                return end
            elif end is not None:  # the job may have ended, or have a new controller
                readable_since_s = now_s
                if now_s - alive_s > STORAGE_TIMEOUT_S:
                    self._log_line(f"no controller answers, and the ledger cannot be read: {end}", "error")
                    return None
            elif controller.can_restart and not (replaced or self._signals.terminated):
                self._log_line("the controller crashed: restarting it", "warning")
                controller.restart()
            elif now_s - max(alive_s, readable_since_s) > attempt.failover_s + interval_s:
                return None
            if now_s >= status_s:
                status_s = now_s + interval_s
                if (status := self._status()) is not None:
                    alive_s = clock.running_s()
                    if self._should_stop(status, srun):
                        if not stopping:
                            self._replacements.cancel(only_waiting=True)
                        stop = self._own_stop or _StopDecision("Slurm ends the job", cause=None)
                        stopping = request_stop(attempt, stop.reason, stop.cause) or stopping
                    elif self._options.mode == "run" and status["exit_code"] is None:
                        self._replacements.update(status)
            time.sleep(STATUS_INTERVAL_S if replaced else POLL_S)

    def _status(self) -> dict[str, Any] | None:
        """Return the status from the current controller, which is on another node after a failover."""
        with contextlib.suppress(KeepstepError, OSError):
            self._address = self._attempt.run.latest().address() or self._address
        with contextlib.suppress(KeepstepError, OSError):
            if self._address is not None:
                return dict(get_json(self._address, "/api/status"))
        return None

    def _should_stop(self, status: Mapping[str, Any], srun: subprocess.Popen[bytes]) -> bool:
        if self._signals.terminated or self._own_stop is not None:
            return True
        # Replacement nodes are other jobs, so their ranks do not hear of a preemption.
        # The agents that do hear of it leave. An earlier release in a container reports only that they drain.
        leaving = set(status.get("leaving", status["draining"]))
        if leaving - self._leaving and self._is_preempted():
            self._own_stop = _StopDecision(PREEMPTED, EndCause.PREEMPTED)
            return True
        self._leaving = leaving
        if srun.poll() is not None and all(
            one["state"] == AgentConnectionState.LOST for one in status["nodes"]
        ):
            self._own_stop = _StopDecision(
                f"no node is running, and srun exited with code {srun.returncode}", EndCause.NODES_MISSING
            )
            self._log_line(self._own_stop.reason, "error")
            self._rejected = srun.returncode == EXIT_USAGE
            return True
        if not status["nodes"] and clock.running_s() >= self._join_s:  # the controller would wait forever
            self._own_stop = _StopDecision("no node has joined within --join-timeout", EndCause.NODES_MISSING)
            return True
        # A job that cannot save uses its remaining time, in which it may still finish.
        if signal.SIGUSR1 in self._signals.received and (saves := status["checkpoints"]):
            if not saves["obstacle"]:
                self._own_stop = _StopDecision("the time limit is near", EndCause.TIME_LIMIT)
                self._log_line(f"{self._own_stop.reason}: stopping the job", "warning")
            return not saves["obstacle"]
        return False

    def _conclude(self, end: JobEnd | None) -> int:
        code = EXIT_TEMPFAIL if end is None else end.exit_code
        if not code:
            return 0
        if not self._requeue(end) and checkpoint_to_resume(self._attempt):
            self._log_line(slurm_resume_advice(self._attempt.checkpoint_dir), "info")
        return EXIT_USAGE if self._rejected else code

    def _requeue(self, end: JobEnd | None) -> bool:
        """Return whether the job goes back into the queue, and put it there if Slurm does not."""
        if self._signals.terminated:
            queue = slurm_queue(self._attempt.job, self._attempt.restarts)
            if is_requeued := queue is not None and queue.state == REQUEUED:
                self._log_line(f"Slurm has requeued job {self._attempt.job}, which resumes by itself", "info")
            return is_requeued
        if self._is_preempted():
            return requeue(self._attempt, PREEMPTED, self._log_line, counted=False)
        stopped_for = "" if self._own_stop is None else self._own_stop.reason
        reason = None if self._rejected else reason_to_requeue(end, stopped_for)
        return reason is not None and requeue(self._attempt, reason, self._log_line)

    def _is_preempted(self) -> bool:
        """During a preemption's grace time, Slurm signals the nodes but not the batch script."""
        with contextlib.suppress(SchedulerError):
            record = jobs.describe(self._attempt.job)
            return record is not None and record.preempted
        return False


def _resolve(submission: Submission, given: Mapping[str, str]) -> RunOptions:
    return resolve_run_options(
        given,
        script=submission.script,
        args=submission.args,
        launch="script",
        both=False,
        environ=dict(os.environ),
        directory=Path.cwd(),
        controller_only=True,
    )


def _job_end(run: RunDirectory) -> JobEnd | Exception | None:
    """Return how the job has ended, None if it has not, or the storage failure that keeps this unknown."""
    try:
        with LedgerReader(run.latest().ledger) as ledger:
            end = ledger.first("end")
    except (KeepstepError, OSError) as error:
        return error if is_storage_failure(error) else None
    if end is None:
        return None
    body = end.value()
    return JobEnd(exit_code=body["exit_code"], by=body["by"], cause=body.get("cause"))


def _read_end_patiently(run: RunDirectory) -> JobEnd | None:
    """Like `_job_end`, but wait out a storage failure. Raises KeepstepError if it lasts."""
    until_s = clock.running_s() + STORAGE_TIMEOUT_S
    while isinstance(end := _job_end(run), Exception):
        if clock.running_s() >= until_s:
            raise KeepstepError(f"cannot read from {run.path} whether the job has finished: {end}")
        time.sleep(STATUS_INTERVAL_S)
    return end
