"""Helpers that run `keepstep run` as a user would, inject faults and compare the result with a baseline."""

from __future__ import annotations

import fcntl
import hashlib
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.client.step_reports import Final, RunComparison, RunReports, compare
from keepstep.ledger.rundir import RunDirectory
from tests.support.job import Job, read_ledger
from tests.support.step_reports import read_reports
from tests.support.users import give_to_user

SCRIPT = Path(__file__).parent / "scripts" / "train.py"
JOB_TIMEOUT_S = 120.0
STEP_S = 0.25
PAUSE_LIMIT_S = 60.0

# Common configurations. Tests with the same configuration and rank count share one baseline.
STEPS = 96
UNTIL = "--until"
DDP = ("--parallel", "ddp", "--aside", "--norm", "--epochs", "99", UNTIL, str(STEPS))
HSDP = ("--parallel", "hsdp", "--depth", "2", "--aside", "--epochs", "99", UNTIL, str(STEPS))
TP = ("--parallel", "tp", "--no-loader", UNTIL, str(STEPS))
SHARED = (DDP, HSDP, TP)
HOT = ("--symmetric",)
# Script flags that affect neither the losses nor the state, and the number of words each takes.
NON_NUMERICAL_FLAGS = {"--symmetric": 1, "--step-s": 2, "--save-s": 2}


@dataclass(frozen=True, slots=True)
class FinishedJob:
    """A finished job."""

    status: int
    output: str
    run_dir: Path

    @property
    def reports(self) -> RunReports:
        return read_reports(self.run_dir)

    def ledger(self, kind: str | None = None) -> list[dict[str, Any]]:
        """Return the bodies of the ledger entries of one kind (default: all), oldest first."""
        return read_ledger(self.run_dir, kind)

    def worker_log(self) -> str:
        """Return the stderr of all workers."""
        return "\n".join(
            f"--- {path.name}\n{path.read_text(errors='replace')}"
            for path in sorted((self.run_dir / "logs").glob("*.stderr"))
        )


@dataclass(frozen=True, slots=True)
class TruncatedBaseline(FinishedJob):
    """A baseline that recorded its state after every step, viewed as if it had ended after `steps`."""

    steps: int

    @property
    def reports(self) -> RunReports:
        whole = read_reports(self.run_dir)
        for rank, final in whole.finals.items():
            states = self._states(rank)
            assert states[STEPS] == final
            whole.finals[rank] = states[self.steps]
            whole.lines[rank] = [line for line in whole.lines[rank] if line.step < self.steps]
        return whole

    def _states(self, rank: int) -> dict[int, Final]:
        """Return a rank's state fingerprints by the number of completed steps."""
        text = (self.run_dir / "reports" / f"rank-{rank}.jsonl").read_text()
        noted = [line for line in map(json.loads, text.splitlines()) if line.get("fingerprint")]
        return {
            (steps := line["step"] + 1): Final(
                rank=rank, step=steps, digest=line["digest"], tensors=line["tensors"]
            )
            for line in noted
        }


#: For a model-aware job that resumes with another limit or other faults, and must keep all its saved values.
OTHER_ARGUMENTS = {"KEEPSTEP_RESUME_DESPITE": "arguments"}


def environment(**extra: str) -> dict[str, str]:
    """Return the test environment plus the variables that a job needs."""
    return {**os.environ, "OMP_NUM_THREADS": "1", "KEEPSTEP_FINGERPRINT": "1", **extra}


def command(
    run_dir: Path, arguments: Sequence[str], *, ranks: int, spares: int, options: Sequence[str] = ()
) -> list[str]:
    """Return the command line of a job."""
    return [
        *(sys.executable, "-m", "keepstep", "run", "--nproc-per-node", str(ranks), "--spares", str(spares)),
        *("--log-dir", str(run_dir), *options),
        *(arguments if arguments and arguments[0].endswith(".py") else (str(SCRIPT), *arguments)),
    ]


def without_waits(faults: Sequence[str]) -> list[str]:
    """Make kills happen at once on GPUs too, unless they say otherwise."""
    return [fault if re.search("kind=|wait=|check=", fault) else f"{fault},wait=no" for fault in faults]


def run_job(
    run_dir: Path,
    arguments: Sequence[str],
    *,
    ranks: int,
    spares: int = 0,
    faults: Sequence[str] = (),
    options: Sequence[str] = (),
    env: dict[str, str] | None = None,
    timeout_s: float = JOB_TIMEOUT_S,
) -> FinishedJob:
    """Run a job to completion. `faults` uses the syntax of `keepstep.core.faults`."""
    with tempfile.NamedTemporaryFile() as console:
        job = Job(run_dir, Path(console.name), timeout_s)
        job.launch(
            command(run_dir, arguments, ranks=ranks, spares=spares, options=options),
            environment(KEEPSTEP_FAULTS=json.dumps(list(faults)), **(env or {})),
            start_new_session=False,  # so that Ctrl-C reaches it
        )
        try:
            return FinishedJob(job.exit_codes()[0], job.output, run_dir)
        finally:
            job.process.kill()
            job.process.wait()


def keepstep(*words: str, code: int = 0) -> str:
    """Run a `keepstep` command on a wide terminal, assert that it exits with `code`, and return its output."""
    done = subprocess.run(
        [sys.executable, "-m", "keepstep", *words],
        env={**os.environ, "COLUMNS": "200"},
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def remote_options(run_dir: Path, token: str = "token") -> tuple[str, ...]:
    """Return the options for reaching a running job's controller from any machine. `token.read` is read-only."""
    address = RunDirectory(run_dir).address()
    assert address is not None
    return ("--join", address.url, "--token-file", str(run_dir / token))


def run_cli_while_training(
    run_dir: Path, permit: Path, held: int, *words: str, remote: bool = False, pause_until: str = ""
) -> tuple[int, str]:
    """Run a `keepstep` command that waits for migrations, and return its exit code and output.

    One step is permitted every STEP_S meanwhile, so that the job does not finish early on a slow machine.

    Args:
        held: The number of steps permitted so far.
        remote: Connect as another machine would.
        pause_until: Permit no step until the command has printed this text, for at most PAUSE_LIMIT_S.
    """
    target = remote_options(run_dir) if remote else ("--run", str(run_dir))
    line = [sys.executable, "-m", "keepstep", *words, *target]
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        steps, printed = itertools.count(held + 1), b""
        deadline_s = time.monotonic() + PAUSE_LIMIT_S
        while True:
            if pause_until.encode() in printed or time.monotonic() > deadline_s:
                permit.write_text(str(next(steps)))
            try:
                output, _ = process.communicate(timeout=STEP_S)
                break
            except subprocess.TimeoutExpired as timeout:
                printed = timeout.output or b""
    return process.returncode, output


def numerical_arguments(arguments: Sequence[str]) -> tuple[str, ...]:
    """Return only the arguments that affect the numerical results."""
    words, kept = list(arguments), []
    while words:
        count = NON_NUMERICAL_FLAGS.get(words[0], 0)
        kept.extend(words[: 0 if count else 1])
        del words[: count or 1]
    return tuple(kept)


def with_steps(arguments: Sequence[str], steps: int) -> tuple[str, ...]:
    """Return `arguments` with the step limit set to `steps`."""
    place = arguments.index(UNTIL) + 1
    return (*arguments[:place], str(steps), *arguments[place + 1 :])


def reference(folder: Path, arguments: Sequence[str], ranks: int) -> FinishedJob:
    """Return the baseline run. The first test process that needs it runs it for the whole session.

    Shorter runs of a SHARED configuration reuse its full-length baseline.
    """
    arguments = numerical_arguments(arguments)
    steps = int(arguments[arguments.index(UNTIL) + 1]) if UNTIL in arguments else 0
    if 0 < steps < STEPS and (longer := with_steps(arguments, STEPS)) in SHARED:
        whole = reference(folder, longer, ranks)
        return TruncatedBaseline(whole.status, whole.output, whole.run_dir, steps)
    name = hashlib.sha256(repr((arguments, ranks)).encode()).hexdigest()[:12]
    run_dir, output = folder / name, folder / f"{name}.out"
    noted = {"KEEPSTEP_FINGERPRINT": "steps"} if arguments in SHARED else {}
    # Tests of root and of the ordinary user share baselines, so the lock file may not be writable.
    with open(os.open(folder / f"{name}.lock", os.O_RDONLY | os.O_CREAT, 0o644)) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not output.exists():
            job = run_job(run_dir, arguments, ranks=ranks, env=noted)
            assert job.status == 0, job.output + job.worker_log()
            give_to_user(run_dir)
            output.write_text(job.output)
    return FinishedJob(0, output.read_text(), run_dir)


def assert_identical(baseline: FinishedJob, faulted: FinishedJob) -> RunComparison:
    """Assert that all losses and the final state are bit-identical to the baseline."""
    assert faulted.status == 0, faulted.output + faulted.worker_log()
    comparison = compare(baseline.reports, faulted.reports)
    assert comparison.identical, f"{comparison.difference}\n{faulted.output}\n{faulted.worker_log()}"
    return comparison
