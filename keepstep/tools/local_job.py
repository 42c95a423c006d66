"""Start `keepstep run` in a subprocess, observe it from outside, and send signals to its workers.

Used by the demo, `prove`, `doctor` and the benchmarks. It relies only on the run directory, the HTTP API and
the operating system. Workers are found by their environment variables, because with `--preload` their parent
process does not identify them.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

import psutil

from keepstep.client.job import MAX_RESPONSE_BYTES, RequestFailed, fetch
from keepstep.client.step_reports import ReportReader, StepReport
from keepstep.config.gpu_count import sharing_variables
from keepstep.core.text import counted
from keepstep.errors import KeepstepError, UsageError, WireError
from keepstep.launcher.tracebacks import last_lines
from keepstep.ledger.incidents import read_incidents
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from keepstep.platforms.gpu_sharing import SHARED_GPUS_VARIABLE, describe_sharing
from keepstep.system import private_files
from keepstep.system.paths import is_file
from keepstep.wire.memory.shared_memory import WorkerSegment, segment_path
from keepstep.wire.memory.standstill import StandstillWait


def workers_of(run_dir: Path) -> dict[int, psutil.Process]:
    """Return the run's live local worker processes by worker ID, excluding their children."""
    found: dict[int, psutil.Process] = {}
    for process in psutil.process_iter():
        try:
            theirs = process.environ()
            if (
                theirs.get("KEEPSTEP_RUN_DIR") == str(run_dir.absolute())
                and os.getsid(process.pid) == process.pid
            ):
                found[int(theirs["KEEPSTEP_WORKER"])] = process
        except (psutil.Error, OSError, ValueError, KeyError):
            continue  # it has exited, or belongs to another user
    return found


def kill_worker(job: str, worker: int, pid: int, *, node: str, warn: Callable[[str], None]) -> bool:
    """Send SIGKILL to a worker once that can fault no other GPU. Returns False if `pid` is no such process here."""
    try:
        process = psutil.Process(pid)
        theirs = process.environ()
        if (theirs.get("KEEPSTEP_JOB"), theirs.get("KEEPSTEP_NODE")) != (job, node):
            return False
        folder = Path(theirs["KEEPSTEP_PAGE"]).parent  # a prestarted process has another file name there
        with WorkerSegment.open(str(segment_path(folder, worker))) as segment:
            generation = segment.nccl_generation
        if generation is not None:
            StandstillWait(f"worker {worker} is killed", generation, warn).run(folder)
        process.kill()
    except (psutil.Error, OSError, WireError):
        return False
    return True


def _wait_for_standstill(processes: Sequence[psutil.Process], action: str) -> None:
    """Wait until the end of the workers among `processes` can fault no GPU."""
    folders = set()
    for process in processes:
        with contextlib.suppress(psutil.Error, OSError, KeyError):  # it has exited, or is not a worker
            folders.add(Path(process.environ()["KEEPSTEP_PAGE"]).parent)
    for folder in folders:
        StandstillWait(action, None, functools.partial(print, file=sys.stderr)).run(folder)


POLL_S = 0.02
END_GRACE_S = 15.0
REQUEST_TIMEOUT_S = 2.0
SHARING = {"KEEPSTEP_SHARE_GPUS": "1"}


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuSharing:
    """How the jobs of one command share too few GPUs.

    Attributes:
        variables: For each job's environment. With them, a baseline shares even if it would fit without its spares.
            It has to, because NCCL's sums depend on how the ranks are connected.
        summary: The line that tells the user.
    """

    gpus: int
    variables: Mapping[str, str]
    summary: str


def find_sharing(*, ranks: int, spares: int) -> GpuSharing | None:
    """Return how a job must share the visible GPUs, or None if there are enough or none."""
    try:
        variables = sharing_variables(ranks + spares, os.environ, is_alone=True)
    except UsageError:  # the script may train on the CPU, and otherwise reports the driver's failure itself
        return None
    if not variables:
        return None
    gpus = int(variables[SHARED_GPUS_VARIABLE])
    workers = counted(ranks, "rank") + (f" and {counted(spares, 'spare')}" if spares else "")
    return GpuSharing(gpus=gpus, variables=SHARING | variables, summary=describe_sharing(workers, gpus))


def processes_with(**variables: str) -> list[psutil.Process]:
    """Return the processes that have these variables. A job's processes need not descend from its launcher."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):  # it has exited, or belongs to another user
            if variables.items() <= process.environ().items():
                found.append(process)
    return found


def read_notes(run_dir: Path, about: str) -> list[dict[str, Any]]:
    """Return the notes of one kind that a job has written into its ledger so far."""
    ledger = RunDirectory(run_dir).ledger
    if not is_file(ledger):
        return []
    try:
        with LedgerReader(ledger) as reader:
            bodies = [entry.value() for entry in reader.entries() if entry.kind == "note"]
    except UsageError:
        return []  # still being created
    return [body for body in bodies if body.get("about") == about]


class JobFailed(KeepstepError):  # noqa: N818  # an outcome rather than a bug
    """A launched job failed or timed out. The message ends with its last output."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SentSignal:
    """A signal sent to a rank's worker. `at_s` is the Unix time just before it was sent."""

    rank: int
    worker: int
    pid: int
    signal: signal.Signals
    at_s: float


class LaunchedJob:
    """A `keepstep run` subprocess. Leaving the `with` block stops all of its processes."""

    def __init__(
        self,
        script: Path | str,
        arguments: Sequence[str],
        *,
        module: bool = False,
        ranks: int,
        spares: int,
        run_dir: Path,
        environment: Mapping[str, str] | None = None,
        placement: Sequence[str] = ("--standalone",),
        console_name: str | None = None,
    ) -> None:
        private_files.make_users_directory(run_dir.parent)
        self.run_dir = run_dir
        self.ranks = ranks
        self.console_path = run_dir.with_name(f"{console_name or run_dir.name}.console.txt")
        self.reader = ReportReader(run_dir)
        self._console = open(self.console_path, "wb", opener=private_files.opener)  # noqa: SIM115
        self._console_read = 0
        # fmt: off
        command = [
            sys.executable, "-m", "keepstep", "run", *placement,
            "--nproc-per-node", str(ranks), "--spares", str(spares), "--log-dir", str(run_dir),
            *(["--module"] if module else []), "--", str(script), *arguments,
        ]
        # fmt: on
        with starting() as unfinished:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=self._console,
                stderr=subprocess.STDOUT,
                env={**os.environ, **(environment or {}), "KEEPSTEP_SELF_TEST": "1"},
                start_new_session=True,  # Ctrl-C reaches only this process, which then stops the job
            )
            unfinished.push(self)

    def __enter__(self) -> LaunchedJob:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()
        self._console.close()

    # ---- observation ----------------------------------------------------------------------------

    @property
    def exit_code(self) -> int | None:
        return self._process.poll()

    def console_lines(self) -> list[str]:
        """Return the complete lines that the launcher has printed since the last call."""
        with self.console_path.open("rb") as file:
            file.seek(self._console_read)
            whole, newline, _ = file.read().rpartition(b"\n")
        self._console_read += len(whole) + len(newline)
        return whole.decode(errors="replace").splitlines()

    def last_output(self, lines: int = 15) -> str:
        text = self.console_path.read_text(errors="replace").splitlines()
        return "\n".join(last_lines(text, lines))

    def workers(self) -> dict[int, int]:
        """Return the PID of each live worker, excluding data loader processes."""
        return {number: process.pid for number, process in workers_of(self.run_dir).items()}

    def processes(self) -> list[psutil.Process]:
        """Return the launcher, its descendants and the workers, as far as they still run."""
        family = list(workers_of(self.run_dir).values())
        if self.exit_code is None:
            with contextlib.suppress(psutil.NoSuchProcess):  # it has just exited
                launcher = psutil.Process(self._process.pid)
                family += [launcher, *launcher.children(recursive=True)]
        return list(dict.fromkeys(family))

    def status(self) -> dict[str, Any]:
        """Return the controller's status, or an empty dict if it is not responding."""
        return self._get("/api/status") or {}

    def spares(self) -> dict[int, str]:
        """Return each spare's state ("starting", "warm" or "hot"). Empty until ranks are assigned."""
        status = self.status()
        if status.get("generation") is None:
            return {}
        return {int(row["worker"]): str(row["state"]) for row in status["workers"] if row["rank"] is None}

    def incidents(self) -> list[dict[str, Any]]:
        """Return the incidents in the ledger, oldest first."""
        return read_incidents(self.run_dir)

    def _get(self, path: str) -> dict[str, Any] | None:
        address = RunDirectory(self.run_dir).address()
        if address is None:
            return None
        try:
            value: dict[str, Any] = json.loads(fetch(address, path, MAX_RESPONSE_BYTES, REQUEST_TIMEOUT_S))
            return value
        except (RequestFailed, ValueError):  # not up yet, or ending
            return None

    def wait_until(
        self,
        condition: Callable[[], bool],
        *,
        timeout_s: float,
        what: str,
        poll_s: float = POLL_S,
        ended_is_failure: bool = True,
    ) -> None:
        """Poll until `condition` holds. Raises JobFailed on timeout, or if the job ends first."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            if ended_is_failure and self.exit_code is not None:
                raise JobFailed(
                    f"the job exited with code {self.exit_code} before {what}:\n{self.last_output()}"
                )
            if time.monotonic() > deadline:
                raise JobFailed(f"waited {timeout_s:.0f} s for {what}:\n{self.last_output()}")
            time.sleep(poll_s)

    def wait_for_exit(self, *, timeout_s: float, each_poll: Callable[[], object] = lambda: None) -> int:
        """Wait for the job and return its exit code. Raises JobFailed on timeout."""

        def ended() -> bool:
            each_poll()
            return self.exit_code is not None

        self.wait_until(ended, timeout_s=timeout_s, what="the job to end", ended_is_failure=False)
        each_poll()
        assert self.exit_code is not None
        return self.exit_code

    def newest(self, rank: int) -> StepReport | None:
        """Return a rank's newest report. Call `reader.poll()` first."""
        lines = self.reader.reports.lines.get(rank)
        return lines[-1] if lines else None

    # ---- fault injection ------------------------------------------------------------------------

    def send_signal(
        self,
        rank: int,
        number: signal.Signals = signal.SIGKILL,
        pids: Mapping[int, int] | None = None,
        *,
        waits_for_gpus: bool = False,
    ) -> SentSignal:
        """Send a signal to the worker that last reported for `rank`.

        If timing matters, pass a recent result of `workers` as `pids` to skip the process scan.
        With `waits_for_gpus`, the signal follows once the worker's end can fault no other GPU.
        """
        pids = self.workers() if pids is None else pids
        self.reader.poll()
        newest = self.newest(rank)
        pid = pids.get(newest.worker) if newest else None
        if newest is None or pid is None:
            raise JobFailed(f"no live worker runs rank {rank}:\n{self.last_output()}")
        if waits_for_gpus:
            _wait_for_standstill([psutil.Process(pid)], f"rank {rank} is killed")
        at_s = time.time()
        os.kill(pid, number)
        return SentSignal(rank=rank, worker=newest.worker, pid=pid, signal=number, at_s=at_s)

    def terminate(self) -> None:
        """Ask the job to stop, without waiting."""
        self._process.terminate()

    def end(self) -> None:
        """Stop the job with SIGTERM, and kill all of its processes after END_GRACE_S."""
        if self._process.poll() is not None:
            return
        family = self.processes()
        self.terminate()
        try:
            self._process.wait(END_GRACE_S)
        except subprocess.TimeoutExpired:
            _wait_for_standstill(family, "the job is killed")
            self._process.kill()
            for process in family:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            self._process.wait(END_GRACE_S)


@contextlib.contextmanager
def stoppable() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into SystemExit, so that `with` blocks stop their jobs as on Ctrl-C.

    Later signals are ignored, because cleanup is already in progress.
    """

    def leave(number: int, frame: FrameType | None) -> None:
        for each in before:
            signal.signal(each, signal.SIG_IGN)
        raise SystemExit(128 + number)

    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)}
    for number in before:
        signal.signal(number, leave)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def starting() -> Iterator[contextlib.ExitStack]:
    """Defer termination signals during the block, so that a process being started is not leaked.

    If a signal arrived, the callbacks pushed on the yielded stack are run, since the new process has no other
    owner yet.
    """
    received: list[int] = []

    def keep(number: int, frame: FrameType | None) -> None:
        received.append(number)

    before = {}
    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) not in (signal.SIG_IGN, None):  # a child must inherit SIG_IGN
                before[number] = signal.signal(number, keep)
    with contextlib.ExitStack() as unfinished:
        try:
            yield unfinished
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
        if received:
            signal.raise_signal(received[0])
        unfinished.pop_all()
