"""Runs whole jobs for the tests: `keepstep run` as a user starts it, with faults, and its undisturbed twin."""

from __future__ import annotations

import fcntl
import hashlib
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.client.step_reports import Comparison, Final, Reports, compare, read_reports
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader

SCRIPT = Path(__file__).parent / "scripts" / "train.py"
JOB_TIMEOUT_S = 120.0
STEP_S = 0.25

# What most jobs train: those with as many ranks share one undisturbed run.
STEPS = 96
UNTIL = "--until"
DDP = ("--parallel", "ddp", "--aside", "--norm", "--epochs", "99", UNTIL, str(STEPS))
HSDP = ("--parallel", "hsdp", "--depth", "2", "--aside", "--epochs", "99", UNTIL, str(STEPS))
TP = ("--parallel", "tp", "--no-loader", UNTIL, str(STEPS))
SHARED = (DDP, HSDP, TP)
HOT = ("--symmetric",)
# Flags of the script that change no loss and no byte of the state, and how many words each takes.
NOT_COMPUTED = {"--symmetric": 1, "--step-s": 2, "--save-s": 2}


@dataclass(frozen=True, slots=True)
class Job:
    """A job that has ended."""

    status: int
    output: str
    run_dir: Path

    @property
    def reports(self) -> Reports:
        return read_reports(self.run_dir)

    def ledger(self, kind: str | None = None) -> list[dict[str, Any]]:
        """Bodies of the ledger's entries of one kind (or all), oldest first."""
        with LedgerReader(self.run_dir / "ledger.sqlite") as ledger:
            return [entry.value() for entry in ledger.entries() if kind is None or entry.kind == kind]

    def worker_log(self) -> str:
        """Everything that the workers wrote to stderr."""
        return "\n".join(
            f"--- {path.name}\n{path.read_text(errors='replace')}"
            for path in sorted((self.run_dir / "logs").glob("*.stderr"))
        )


@dataclass(frozen=True, slots=True)
class Undisturbed(Job):
    """A run of STEPS steps without faults, looked at as if it had ended after `steps`: it noted its state after each."""

    steps: int

    @property
    def reports(self) -> Reports:
        whole = read_reports(self.run_dir)
        for rank, final in whole.finals.items():
            states = self._states(rank)
            assert states[STEPS] == final
            whole.finals[rank] = states[self.steps]
            whole.lines[rank] = [line for line in whole.lines[rank] if line.step < self.steps]
        return whole

    def _states(self, rank: int) -> dict[int, Final]:
        """By the number of steps that they come after."""
        text = (self.run_dir / "reports" / f"rank-{rank}.jsonl").read_text()
        noted = [line for line in map(json.loads, text.splitlines()) if line.get("fingerprint")]
        return {
            (steps := line["step"] + 1): Final(
                rank=rank, step=steps, digest=line["digest"], tensors=line["tensors"]
            )
            for line in noted
        }


def environment(**extra: str) -> dict[str, str]:
    """The tests' own environment with what a job needs on top."""
    return {**os.environ, "OMP_NUM_THREADS": "1", "KEEPSTEP_FINGERPRINT": "1", **extra}


def command(
    run_dir: Path, arguments: Sequence[str], *, ranks: int, spares: int, options: Sequence[str] = ()
) -> list[str]:
    """The command line of a job."""
    return [
        *(sys.executable, "-m", "keepstep", "run", "--nproc-per-node", str(ranks), "--spares", str(spares)),
        *("--log-dir", str(run_dir), *options),
        *(arguments if arguments and arguments[0].endswith(".py") else (str(SCRIPT), *arguments)),
    ]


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
) -> Job:
    """Run a job to its end. `faults`: in the vocabulary of `keepstep.core.faults`."""
    ended = subprocess.run(
        command(run_dir, arguments, ranks=ranks, spares=spares, options=options),
        env=environment(KEEPSTEP_FAULTS=json.dumps(list(faults)), **(env or {})),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=timeout_s,
        text=True,
        errors="replace",
        check=False,
    )
    return Job(ended.returncode, ended.stdout, run_dir)


def keepstep(*words: str, code: int = 0) -> str:
    """What a command of `keepstep` says on a wide terminal; it must end with `code`."""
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


def from_elsewhere(run_dir: Path, token: str = "token") -> tuple[str, ...]:
    """The options with which any machine asks this running job's controller; `token.read` may only look."""
    address = RunDirectory(run_dir).address()
    assert address is not None
    return ("--join", address.url, "--token-file", str(run_dir / token))


def ask_while_training(
    run_dir: Path, permit: Path, held: int, *words: str, elsewhere: bool = False
) -> tuple[int, str]:
    """A command of `keepstep` that follows moves; meanwhile a step each STEP_S, so that a slow machine has time enough.

    `held`: the steps permitted before; `elsewhere`: as another machine would ask. Returns its exit code and what it said.
    """
    named = from_elsewhere(run_dir) if elsewhere else ("--run", str(run_dir))
    line = [sys.executable, "-m", "keepstep", *words, *named]
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as asked:
        for step in itertools.count(held + 1):
            permit.write_text(str(step))
            try:
                said, _ = asked.communicate(timeout=STEP_S)
                break
            except subprocess.TimeoutExpired:
                continue
    return asked.returncode, said


def computed(arguments: Sequence[str]) -> tuple[str, ...]:
    """The arguments that decide what is computed."""
    words, kept = list(arguments), []
    while words:
        count = NOT_COMPUTED.get(words[0], 0)
        kept.extend(words[: 0 if count else 1])
        del words[: count or 1]
    return tuple(kept)


def ending(arguments: Sequence[str], steps: int) -> tuple[str, ...]:
    """The same training, ended after `steps` steps."""
    place = arguments.index(UNTIL) + 1
    return (*arguments[:place], str(steps), *arguments[place + 1 :])


def reference(folder: Path, arguments: Sequence[str], ranks: int) -> Job:
    """The undisturbed run, made once for all test processes of a session, by whoever needs it first.

    Whoever trains what most jobs train, only shorter, needs none of its own.
    """
    arguments = computed(arguments)
    steps = int(arguments[arguments.index(UNTIL) + 1]) if UNTIL in arguments else 0
    if 0 < steps < STEPS and (longer := ending(arguments, STEPS)) in SHARED:
        whole = reference(folder, longer, ranks)
        return Undisturbed(whole.status, whole.output, whole.run_dir, steps)
    name = hashlib.sha256(repr((arguments, ranks)).encode()).hexdigest()[:12]
    run_dir, output = folder / name, folder / f"{name}.out"
    noted = {"KEEPSTEP_FINGERPRINT": "steps"} if arguments in SHARED else {}
    with (folder / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not output.exists():
            job = run_job(run_dir, arguments, ranks=ranks, env=noted)
            assert job.status == 0, job.output + job.worker_log()
            output.write_text(job.output)
    return Job(0, output.read_text(), run_dir)


def assert_identical(undisturbed: Job, disturbed: Job) -> Comparison:
    """Every loss of every rank and step, and the final state: bit for bit."""
    assert disturbed.status == 0, disturbed.output + disturbed.worker_log()
    comparison = compare(undisturbed.reports, disturbed.reports)
    assert comparison.identical, f"{comparison.difference}\n{disturbed.output}\n{disturbed.worker_log()}"
    return comparison
