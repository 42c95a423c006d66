"""Runs generated cases under torchrun and, with faults, under Keepstep, and compares the two trees."""

from __future__ import annotations

import contextlib
import os
import random
import re
import sqlite3
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path

import psutil

from keepstep.ledger.checkpoints import list_checkpoints
from keepstep.tools.local_job import processes_with, workers_of
from tests.chaos.trees.cases import STEPS, UNORDERED, WRITERS, GeneratedCase, generate, write_script
from tests.prefork.commands import WITH_TORCH
from tests.support.job import KEEPSTEP, Job, free_port
from tests.support.processes import cut_power

KILL_RANK = "kill-rank"
KILL_JOB = "kill-job"
STOP_JOB = "stop-job"
FAULTS = (KILL_RANK, KILL_JOB, STOP_JOB)
FAULTS_PER_JOB = 4
CHECKPOINT_STEPS = 6
FIRST_FAULT_STEP = CHECKPOINT_STEPS + 2
LAST_FAULT_STEP = STEPS - 8  # code after the loop is unprotected, and the harness may be some steps late
TIMEOUT_S = 180.0
WEIGHTS = "(weights)"
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": "lo"}


@dataclass(frozen=True)
class TreeJob:
    """The cases of one job. Its first seed also draws the faults."""

    mode: str
    seeds: range
    writers: Sequence[str] = tuple(WRITERS)
    faults: Sequence[str] = FAULTS

    @property
    def name(self) -> str:
        return f"{self.mode}-{self.seeds[0]}"

    def command(self) -> str:
        """Return the command that repeats the job, apart from the exact moments of its faults."""
        words = ["python -m tests.chaos.trees", f"--mode {self.mode} --first-seed {self.seeds[0]}"]
        words.append(f"--cases {len(self.seeds)} --cases-per-job {len(self.seeds)}")
        if tuple(self.writers) != tuple(WRITERS):
            words.append(" ".join(["--writers", *self.writers]))
        if tuple(self.faults) != FAULTS:
            words.append(" ".join(["--faults", *self.faults]))
        return " ".join(words)


@dataclass(frozen=True)
class TreeDifference:
    seed: int
    writer: str
    text: str

    def __str__(self) -> str:
        return f"seed {self.seed}, writer {self.writer}: {self.text}"


@dataclass
class TreeOutcome:
    """The result of a job.

    Attributes:
        injected: A description of each fault that was sent.
        error: Why the job did not finish. Its cases then have no verdict.
    """

    job: TreeJob
    folder: Path
    cases: list[GeneratedCase]
    injected: list[str] = field(default_factory=list)
    differences: list[TreeDifference] = field(default_factory=list)
    error: str | None = None

    @property
    def has_passed(self) -> bool:
        return self.error is None and not self.differences

    def __str__(self) -> str:
        lines = [f"{self.job.name}: {'; '.join(self.injected) or 'no faults'}"]
        lines += [f"  {difference}" for difference in self.differences]
        if self.error is not None:
            lines.append(f"  the job failed: {self.error}")
        if not self.has_passed:
            lines += [f"  folder: {self.folder}", f"  repeat: {self.job.command()}"]
        return "\n".join(lines)


def run_job(job: TreeJob, folder: Path) -> TreeOutcome:
    """Run a job's baseline and its run with faults in a new folder, and compare each case."""
    outcome = TreeOutcome(job, folder, [generate(seed, job.writers) for seed in job.seeds])
    script = write_script(folder / "script", outcome.cases, job.mode)
    try:
        _run_torchrun(script, folder)
        _FaultyRun(script, outcome).run()
    except AssertionError as error:
        first, *console = str(error).splitlines()
        outcome.error = "\n    ".join([first, *console[-15:]])
        return outcome
    for case in outcome.cases:
        outcome.differences += compare(case, folder / "torchrun", folder / "keepstep")
    return outcome


# ---- running ----


def _processes_of(job: Job) -> set[psutil.Process]:
    processes = set(processes_with(TEST_TREE_RUN=str(job.run_dir)))
    if job.process.poll() is None:
        with contextlib.suppress(psutil.NoSuchProcess):
            launcher = psutil.Process(job.process.pid)
            processes |= {launcher, *launcher.children(recursive=True)}
    return processes


def _kill(job: Job) -> None:
    # A process may start a child between the search and the signal. That child would write into the next run.
    for _ in range(10):
        if not (processes := _processes_of(job)):
            break
        cut_power(processes)
    job.exit_codes()


@contextlib.contextmanager
def _launched(command: Sequence[str], run_dir: Path, tree: Path, **variables: str) -> Iterator[Job]:
    tree.mkdir(exist_ok=True)
    job = Job(run_dir, run_dir.with_suffix(".console"), TIMEOUT_S)
    job.launch(command, {**os.environ, **ENVIRONMENT, **variables, "TEST_TREE_RUN": str(run_dir)}, cwd=tree)
    try:
        yield job
    finally:
        _kill(job)


def _await_success(job: Job) -> None:
    [code] = job.exit_codes()
    assert code == 0, f"exit code {code}, see {job.console.name}\n{job.output}"


def _run_torchrun(script: Path, folder: Path) -> None:
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2"]
    command += ["--master-addr", "127.0.0.1", "--master-port", str(free_port()), str(script)]
    with _launched(command, folder / "baseline", folder / "torchrun", **WITH_TORCH) as job:
        _await_success(job)


class _FaultyRun:
    """Sends faults to a job, and starts it again after each one that ends it."""

    def __init__(self, script: Path, outcome: TreeOutcome) -> None:
        self._script = script
        self._outcome = outcome
        self._checkpoints = outcome.folder / "checkpoints"
        self._random = random.Random(outcome.job.name)
        self._starts = 0

    def run(self) -> None:
        with contextlib.ExitStack() as running:
            job = running.enter_context(self._start())
            struck_step = 0
            for step, kind in self._draw_faults():
                struck_step = self._await_step(job, max(step, struck_step + 1))
                if not self._inject(job, kind):
                    break
                if kind != KILL_RANK:
                    running.close()
                    job = running.enter_context(self._start())
            _await_success(job)

    def _draw_faults(self) -> list[tuple[int, str]]:
        """Return steps with their faults, among which is every allowed kind."""
        kinds = list(self._outcome.job.faults)
        if not kinds:
            return []
        kinds += self._random.choices(kinds, k=FAULTS_PER_JOB - len(kinds))
        self._random.shuffle(kinds)
        steps = self._random.sample(range(FIRST_FAULT_STEP, LAST_FAULT_STEP), len(kinds))
        return list(zip(sorted(steps), kinds, strict=True))

    def _start(self) -> contextlib.AbstractContextManager[Job]:
        self._starts += 1
        run_dir = self._outcome.folder / f"run-{self._starts}"
        command = [*KEEPSTEP, "run", "--nproc-per-node", "2", "--spares", "1", "--log-dir", str(run_dir)]
        command += [
            "--checkpoint-dir",
            str(self._checkpoints),
            "--checkpoint-every",
            f"{CHECKPOINT_STEPS}steps",
        ]
        return _launched([*command, str(self._script)], run_dir, self._outcome.folder / "keepstep")

    def _await_step(self, job: Job, step: int) -> int:
        """Wait until a rank has begun the step and a checkpoint exists, and return the newest step."""
        job.until(lambda: _newest_step(job) >= step, f"step {step} in {job.console.name}", poll_s=0.02)
        # Without a checkpoint the script would start again, and append to its own files as under torchrun.
        job.until(lambda: list_checkpoints(self._checkpoints), "the first checkpoint")
        return _newest_step(job)

    def _inject(self, job: Job, kind: str) -> bool:
        """Send a fault at a random moment of the next steps. Returns False if the job is too near its end."""
        rank = self._random.randrange(2)
        delay_s = self._random.uniform(0, 0.2)
        victims = {job.until(lambda: _process_of(job, rank), f"rank {rank}")} if kind == KILL_RANK else None
        victims = victims or _processes_of(job)
        time.sleep(delay_s)
        step = _newest_step(job)
        if step >= STEPS - 3:
            return False
        self._outcome.injected.append(f"{kind}{f' {rank}' if kind == KILL_RANK else ''} in step {step}")
        if kind == STOP_JOB:
            job.process.terminate()
            job.exit_codes()
        else:
            cut_power(victims)
        return True


def _newest_step(job: Job) -> int:
    return max(map(int, re.findall(r"begins step (\d+)\.", job.output)), default=-1)


def _process_of(job: Job, rank: int) -> psutil.Process | None:
    workers = [row["worker"] for row in job.status().get("workers", ()) if row["rank"] == rank]
    return workers_of(job.run_dir).get(workers[0]) if workers else None


# ---- comparing ----


def compare(case: GeneratedCase, expected_tree: Path, found_tree: Path) -> list[TreeDifference]:
    """Return the first file of each activity that differs, and the weights if they do."""
    expected = _read_tree(expected_tree / case.name)
    found = _read_tree(found_tree / case.name)
    differences: dict[str, TreeDifference] = {}
    for path in sorted(expected.keys() | found.keys()):
        if expected.get(path) != found.get(path):
            writer = WEIGHTS if path.name.startswith("weights") else path.parts[0].partition("-")[2]
            text = f"{case.name}/{path} {_describe(expected.get(path), found.get(path))}"
            differences.setdefault(writer, TreeDifference(case.seed, writer, text))
    return list(differences.values())


def _read_tree(folder: Path) -> dict[Path, list[bytes]]:
    paths = [path for path in folder.rglob("*") if not path.name.endswith((".db-wal", ".db-shm"))]
    return {path.relative_to(folder): _read_rows(path) for path in paths}


def _read_rows(path: Path) -> list[bytes]:
    if path.is_dir():
        return []
    if path.suffix == ".db":
        try:
            with contextlib.closing(sqlite3.connect(path)) as database:
                return sorted(repr(row).encode() for row in database.execute("SELECT * FROM results"))
        except sqlite3.Error as error:
            return [repr(error).encode()]
    rows = path.read_bytes().splitlines(keepends=True)
    return sorted(rows) if path.suffix == UNORDERED else rows


def _describe(expected: list[bytes] | None, found: list[bytes] | None) -> str:
    if expected is None or found is None:
        return "is missing" if found is None else "should not exist"
    pairs = enumerate(zip_longest(expected, found, fillvalue=b""), 1)
    number, (right, wrong) = next((number, rows) for number, rows in pairs if rows[0] != rows[1])
    return f"has {len(found)} rows of {len(expected)}; row {number} is {wrong[:70]!r}, not {right[:70]!r}"
