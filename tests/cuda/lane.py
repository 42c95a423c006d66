"""Run training jobs and single functions on CUDA devices, and compare jobs with their baselines."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from keepstep.platforms.gpu_sharing import slot_variables
from keepstep.tools.local_job import processes_with
from tests.cuda import hardware
from tests.integration import jobs
from tests.integration.jobs import FinishedJob
from tests.integration.paused_job import HELD, PausedJob, paused_job
from tests.prefork.commands import WITH_TORCH
from tests.support.stuck_jobs import save_stacks
from tests.support.waiting import wait_until

TRAIN = str(Path(__file__).parent / "scripts" / "train.py")
CALL = str(Path(__file__).parent / "scripts" / "call.py")
TIMEOUT_S = 100.0
# Replicas then get no shared mirror, as when they are spread over several NVLink domains.
WITHOUT_NVLINK = {"KEEPSTEP_LABELS": "nvlink=none"}

# Arguments of scripts/train.py, or another script and its arguments, or a module-level function to run as the script.
Program = str | Sequence[str] | Callable[[], None]


def command_line(program: Program) -> tuple[str, ...]:
    if callable(program):
        return CALL, program.__module__, program.__name__
    return (TRAIN, *program.split()) if isinstance(program, str) else tuple(program)


class Lane:
    """The jobs of one test."""

    def __init__(self, folder: Path, baselines: Path) -> None:
        self._folders = (folder / str(number) for number in itertools.count())
        self._baselines = baselines

    def _new_folder(self) -> Path:
        folder = next(self._folders)
        folder.mkdir()
        return folder

    def baseline(self, program: Program, ranks: int) -> FinishedJob:
        """Return the run without faults, which all tests of the session share."""
        return jobs.reference(self._baselines, command_line(program), ranks)

    def run(
        self, program: Program, *, ranks: int = 2, extra: Sequence[str] = (), **options: Any
    ) -> FinishedJob:
        """Run under `keepstep run`. `extra` is passed to the script, and `options` to `jobs.run_job`.

        A kill among the `faults` is as sudden as a crash, unless it has `wait=yes`.
        """
        options["faults"] = jobs.without_waits(options.get("faults", ()))
        options.setdefault("timeout_s", TIMEOUT_S)
        folder = self._new_folder()
        job = jobs.run_job(folder / "run", (*command_line(program), *extra), ranks=ranks, **options)
        (folder / "console.txt").write_text(job.output)
        return job

    def assert_recovers(self, program: Program, *faults: str, ranks: int = 2, **options: Any) -> FinishedJob:
        """Run with a spare and `faults`, and assert exact recovery. The baseline does not get `options`."""
        baseline = self.baseline(program, ranks)
        job = self.run(program, ranks=ranks, faults=faults, **{"spares": 1, **options})
        _assert_exact(baseline, job)
        assert len(list(job.run_dir.glob("faults/*.done"))) == len(faults), "a fault was not injected"
        return job

    def assert_migrates(self, program: Program, *, rank: int, ranks: int = 2) -> FinishedJob:
        """Migrate `rank` to a spare after step 8, and assert an exact result. The script must accept --permit."""
        baseline, arguments = self.baseline(program, ranks), command_line(program)
        with paused_job(self._new_folder(), arguments, ranks=ranks) as running:
            running.ready("hot" if "--symmetric" in arguments else "warm")
            running.ask("moves", rank=rank, reason="test", by="test")
            _step_until_switching(running)
            running.resume()
            job = running.finish()
        _assert_exact(baseline, job)
        [incident] = job.ledger("incident_closed")
        assert (incident["resolution"], incident["steps_recomputed"]) == ("moved", 0), incident
        return job

    def spawn(self, program: Program, *, ranks: int = 1, **env: str) -> None:
        """Run without Keepstep's launcher, in one process per rank, and assert that all of them succeed."""
        folder = self._new_folder()
        env = jobs.environment(**WITH_TORCH, **env, WORLD_SIZE=str(ranks), TEST_STORE=str(folder / "store"))
        processes = []
        with contextlib.ExitStack() as stack:
            log = stack.enter_context((folder / "output.txt").open("a"))
            for rank in range(ranks):
                own = {"RANK": str(rank), "LOCAL_RANK": str(rank)}
                if hardware.shares_gpu():
                    own |= slot_variables(env, rank, 1, os.getpid())
                process = subprocess.Popen(
                    [sys.executable, *command_line(program)],
                    env=env | own,
                    stdout=log,
                    stderr=log,
                )
                processes.append(stack.enter_context(process))
                stack.callback(process.kill)

            def codes() -> list[int | None]:
                return [process.poll() for process in processes]

            def details() -> str:
                return f"exit codes {codes()}\n{(folder / 'output.txt').read_text()}"

            try:
                wait_until(
                    lambda: codes() == [0] * ranks,
                    TIMEOUT_S,
                    "all ranks to succeed",
                    ended=lambda: any(codes()),
                    details=details,
                )
            except AssertionError:
                save_stacks(processes_with(TEST_STORE=env["TEST_STORE"]), folder)
                raise


def _step_until_switching(job: PausedJob) -> None:
    """Permit steps ever more slowly, so that a short job cannot finish before the target is ready."""
    step, due_s = HELD, 0.0

    def advance(status: dict[str, Any]) -> bool:
        nonlocal step, due_s
        if status["step"] >= step and time.monotonic() >= due_s:
            due_s = time.monotonic() + jobs.STEP_S * 1.6 ** (step - HELD)
            step += 1
            job.permit.write_text(str(step))
        return all(move["stage"] == "switching" for move in status["moves"])

    job.wait_for(advance, "the switch to the target")


def _assert_exact(baseline: FinishedJob, job: FinishedJob) -> None:
    jobs.assert_identical(baseline, job)
    incidents = job.ledger("incident_closed")
    assert incidents, f"no incident was recorded\n{job.output}"
    for incident in incidents:  # a restart from step 0 would reproduce the baseline too
        awaits_drill = incident.get("unverified", "").startswith("no drill has passed yet")
        assert incident["steps_lost"] == 0 and (incident["bit_exact"] or awaits_drill), (
            f"{incident}\n{job.output}"
        )
