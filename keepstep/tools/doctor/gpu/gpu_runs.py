"""Run the jobs of the GPU test, inject their faults, and collect what their ranks have measured."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path
from typing import Any

from keepstep.client.job import find_run, request
from keepstep.core.faults import Fault
from keepstep.tools.doctor.gpu import gpu_results
from keepstep.tools.doctor.gpu.gpu_nodes import GpuJobPlan, GpuTestNodes
from keepstep.tools.doctor.gpu.gpu_plan import MIGRATION_JOB, WARM_UP_STEPS, GpuTestPlan
from keepstep.tools.doctor.gpu.gpu_results import KillTrial, RunResult
from keepstep.tools.doctor.gpu.time_limit import GpuTestLimit
from keepstep.tools.doctor.host import Check
from keepstep.tools.local_job import SHARING, JobFailed, LaunchedJob

WORKLOAD = "keepstep.model_aware.doctor_workload"
STEPS_BETWEEN = 3
COLLECTIVES_S = 60
PLAIN_COLLECTIVES_S = 3
COLLECTIVES_PER_STEP = 1000
# On a shared GPU, each of them waits for the other rank's turn.
SHARED_COLLECTIVES_S = 5
SHARED_COLLECTIVES_PER_STEP = 50
PROGRESS_S = 30.0
ONE_QUEUE = {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}
_TITLES = {"ddp": "DDP", "fsdp": "FSDP2", "hsdp": "HSDP", "graph": "HSDP in a CUDA graph"}


class GpuJobRunner:
    """Runs one part of the test, on one thread. Its methods raise JobFailed, FabricError or GpuTestStopped.

    Attributes:
        stage: The name of the check that fails if the current job does.
        has_baseline: Whether a job under torchrun has written all results, even if it then failed to exit.
        kill_trial: The kill in transparent mode, once the job has trained on after it.
    """

    def __init__(
        self,
        nodes: GpuTestNodes,
        limit: GpuTestLimit,
        plan: GpuTestPlan,
        progress: Callable[[str], None],
        *,
        kills_wait: bool,
    ) -> None:
        self.stage = "gpus"
        self.has_baseline = False
        self.kill_trial: KillTrial | None = None
        self._nodes = nodes
        self._limit = limit
        self._plan = plan
        self._kills_wait = kills_wait
        self._progress = progress
        self._job_deadline_s = 0.0
        self._progress_due_s = 0.0
        self._is_recovering = False

    # ---- torchrun and transparent mode ----------------------------------------------------------

    def run_plain(self, layouts: Sequence[str]) -> None:
        """Train each layout under torchrun, in one job."""
        name = self._plan.baseline(layouts[0])
        titles = " and ".join(_TITLES[layout] for layout in layouts)
        self._begin(f"{name.replace('-', ' ')} run", f"training {titles} under torchrun")
        collectives_s = PLAIN_COLLECTIVES_S if self._plan.is_timed else 0
        arguments = (f"--collectives-s={collectives_s}", "--layouts", *layouts)
        with self._launch(name, *arguments, KEEPSTEP_DISABLE="1") as job:
            self._wait(job, lambda: self._has_result(name, f"{layouts[-1]}-after"), "its last step")
            self.has_baseline = True
            self._wait_for_exit(job)

    def run_with_kill(self, name: str, layout: str) -> Iterator[Check]:
        """Train a layout in transparent mode, and kill its last rank."""
        has_one_queue = name.endswith("one-queue")
        environment = dict(ONE_QUEUE) if has_one_queue else {}
        if has_one_queue and layout != "fsdp":
            # Without mirrors, the survivors must read their tensors from a GPU that waits for the dead rank.
            environment["KEEPSTEP_REDUNDANCY"] = "off"
        collectives_s = COLLECTIVES_S if self._plan.is_timed else SHARED_COLLECTIVES_S
        arguments = [f"--collectives-s={collectives_s}"] if name == "fsdp" else []
        with self._launch_with_kill(name, layout, *arguments, **environment) as job:
            self._wait(job, lambda: self._has_result(name, f"{layout}-before"), "the steps before the kill")
            if not has_one_queue:
                protected = self.result(name, f"{layout}-before")
                plain = self.result(self._plan.baseline(layout), f"{layout}-before")
                yield from gpu_results.costs(protected, plain, f"{name}_")
            trial = self.kill_trial = self._kill_trial(job, layout)
            yield from gpu_results.kill_checks(trial)
            if name == "fsdp":
                yield gpu_results.mirror(trial)
                self._begin("small collectives", f"{collectives_s} s of all-reduces")
                self._job_deadline_s += collectives_s
            self._wait_for_exit(job)
        if name == "fsdp":
            yield gpu_results.small_collectives(
                self._rows(name, "collectives"),
                self._rows(self._plan.baseline(layout), "collectives") if self._plan.is_timed else (),
                job.incidents()[len(trial.incidents) :],
            )

    def _launch_with_kill(
        self, name: str, layout: str, *arguments: str, **environment: str
    ) -> contextlib.AbstractContextManager[LaunchedJob]:
        self._begin(f"{name} run", f"training {_TITLES[layout]} in transparent mode")
        rank = self._plan.ranks(name) - 1
        fault = Fault(rank=rank, step=self._plan.kill_step, at="backward", wait=self._kills_wait)
        return self._launch(
            name,
            *arguments,
            *(() if self._kills_wait else ("--kills-in-transfer",)),
            f"--layouts={layout}",
            KEEPSTEP_FAULTS=json.dumps([str(fault)]),
            KEEPSTEP_REQUIRE_PROTECTION="1",  # the times of an unprotected job would say nothing
            **environment,
        )

    def _kill_trial(self, job: LaunchedJob, layout: str) -> KillTrial:
        name = job.run_dir.name
        rank = self._plan.ranks(name) - 1
        self._begin(f"{name} kill", f"rank {rank}, in backward")
        with self._recovering():
            self._wait(job, lambda: self._has_result(name, f"{layout}-after"), "the steps after the recovery")
            self._wait_for_recovery(job)
        return KillTrial(
            name=name,
            rank=rank,
            incidents=job.incidents(),
            before=self.result(name, f"{layout}-before"),
            after=self.result(name, f"{layout}-after"),
            plain_before=self.result(self._plan.baseline(layout), f"{layout}-before"),
            plain_after=self.result(self._plan.baseline(layout), f"{layout}-after"),
        )

    # ---- model-aware mode -----------------------------------------------------------------------

    def run_model_aware(self) -> Iterator[Check]:
        """Train DDP through a kill, a hang and a migration, and compare it with a run without them."""
        plan = self._plan
        migration = ("migration", plan.ranks("faults") - 1)
        faults = [("kill", 1), ("hang", 0), *([migration] if plan.spares("faults") else [])]
        job, trials = yield from self._run_trials("faults", faults)
        reports = job.reader.reports
        yield gpu_results.abort(trials)
        if plan.is_timed:
            yield gpu_results.summation_order(reports, trials, has_spare=bool(plan.spares("faults")))
        yield gpu_results.transfer_rate(trials, reports, is_timed=plan.is_timed)
        compared = [(reports, trials[-1].steps.stop)]
        if plan.has_migration_job:
            job, trials = yield from self._run_trials(MIGRATION_JOB, [migration])
            compared.append((job.reader.reports, trials[-1].steps.stop))
        elif migration not in faults:
            yield Check("migration", "warning", "not tested: needs a run on one node")

        steps = max(steps for _, steps in compared)
        self._begin("baseline run", f"repeating {steps} steps without faults")
        with self._launch("baseline", "--steps", str(steps)) as baseline:
            self._wait_for_exit(baseline)
        if incidents := baseline.incidents():
            raise JobFailed(f"an incident occurred without a fault: {incidents[0]['reason']}")
        baseline.reader.poll()
        results = [gpu_results.exactness(baseline.reader.reports, *run) for run in compared]
        yield next((check for check in results if check.outcome == "failed"), results[0])
        yield from gpu_results.costs(
            self.result("baseline", "ddp"), self.result(plan.baseline("ddp"), "ddp-before")
        )

    def _run_trials(
        self, name: str, faults: Sequence[tuple[str, int]]
    ) -> Generator[Check, None, tuple[LaunchedJob, list[gpu_results.RecoveryTrial]]]:
        """Run one job, and give it each kind of fault on its rank. Return the ended job and its trials."""
        self._begin("protected run", "starting DDP in model-aware mode")
        trials = []
        with self._launch(name) as job:
            self._wait_for_steps(job)
            for kind, rank in faults:
                trials.append(self._trial(job, kind, rank))
                yield gpu_results.recovery(trials[-1])
        return job, trials

    def _trial(self, job: LaunchedJob, name: str, rank: int) -> gpu_results.RecoveryTrial:
        if self._plan.spares(job.run_dir.name):
            self._begin("spare", "waiting until it is ready")
            self._wait(job, lambda: "warm" in job.spares().values(), "a ready spare")
        self._nodes.check_fabric()
        self._begin(name, f"rank {rank}")
        first = self._committed(job)
        before = _workers(job)
        known = len(job.incidents())
        if name == "migration":
            move = {"rank": rank, "reason": "GPU test", "by": "keepstep doctor"}
            request(find_run(str(job.run_dir), None), "/api/moves", move)
        else:
            (self._results_dir(job.run_dir.name) / f"{name}-{rank}").touch()
        with self._recovering():
            self._wait(job, lambda: _workers(job)[rank] != before[rank], f"a replacement of rank {rank}")
            self._wait_for_recovery(job)
            self._wait_for_steps(job)
        return gpu_results.RecoveryTrial(
            name=name,
            rank=rank,
            replaced=frozenset(other for other, worker in _workers(job).items() if worker != before[other]),
            incidents=job.incidents()[known:],
            steps=range(first, self._committed(job)),
        )

    def _committed(self, job: LaunchedJob) -> int:
        """Return the number of steps that all ranks have committed. A rank's newest step may be retried."""
        job.reader.poll()
        return min(
            line.step if line else 0 for line in map(job.newest, range(self._plan.ranks(job.run_dir.name)))
        )

    def _wait_for_steps(self, job: LaunchedJob) -> None:
        target = self._committed(job) + STEPS_BETWEEN
        self._wait(job, lambda: self._committed(job) >= target, f"step {target}")

    # ---- all jobs -------------------------------------------------------------------------------

    def _begin(self, stage: str, activity: str) -> None:
        self.stage = stage
        self._progress_due_s = self._limit.elapsed_s + PROGRESS_S
        self._progress(f"{stage}: {activity} ({self._limit.elapsed_s:.0f} of {self._limit.limit_s:.0f} s)")

    def _launch(
        self, name: str, *arguments: str, **environment: str
    ) -> contextlib.AbstractContextManager[LaunchedJob]:
        self._job_deadline_s = self._limit.elapsed_s + self._limit.job_s
        results = self._results_dir(name)
        results.mkdir()
        plan = self._plan
        sizes = {
            "state-mb": plan.state_mb,
            "warm-up-steps": WARM_UP_STEPS,
            "timed-steps": plan.timed_steps,
            "kill-step": plan.kill_step,
            "collectives-per-step": COLLECTIVES_PER_STEP if plan.is_timed else SHARED_COLLECTIVES_PER_STEP,
        }
        job = GpuJobPlan(
            name=name,
            module=WORKLOAD,
            arguments=[str(results), *(f"--{flag}={value}" for flag, value in sizes.items()), *arguments],
            ranks_per_node=plan.ranks(name) // plan.nodes,
            spares=plan.spares(name),
            environment=environment | SHARING if plan.shares(name) else environment,
        )
        return self._nodes.running(job)

    @contextlib.contextmanager
    def _recovering(self) -> Iterator[None]:
        """Let a recovery go on after a fabric error. Whether the job survives one is what the test has to find out."""
        self._is_recovering = True
        try:
            yield
        finally:
            self._is_recovering = False

    def _wait(self, job: LaunchedJob, condition: Callable[[], bool], awaited: str) -> None:
        """Raise JobFailed if the job ends or uses up its time before `condition` holds, or FabricError."""

        def is_reached() -> bool:
            exit_code = job.exit_code  # read first, because the job may reach the condition and then exit
            if condition():
                return True
            if exit_code is not None:
                errors = re.findall(
                    r"(?:\w+Error|keepstep: error): .+", job.console_path.read_text(errors="replace")
                )
                raise JobFailed(f"exit code {exit_code}: {errors[0] if errors else job.last_output()}")
            if not self._is_recovering:
                self._nodes.check_fabric()
            if self._limit.elapsed_s > self._progress_due_s:
                self._begin(self.stage, f"waiting for {awaited}")
            return False

        if not self._limit.wait(is_reached, self._job_deadline_s - self._limit.elapsed_s):
            raise JobFailed(
                f"the job hangs or is too slow: it did not reach {awaited} in {self._limit.job_s:.0f} s"
            )

    def _wait_for_exit(self, job: LaunchedJob) -> None:
        self._wait(job, lambda: job.exit_code == 0, "its end")

    def _wait_for_recovery(self, job: LaunchedJob) -> None:
        self._wait(
            job, lambda: all(row["state"] == "closed" for row in job.incidents()), "a complete recovery"
        )

    def _results_dir(self, name: str) -> Path:
        # A warm-up's writes are dropped only outside the run directory.
        return self._nodes.folder / f"{name}.results"

    def _has_result(self, name: str, result: str) -> bool:
        return len(list(self._results_dir(name).glob(f"{result}.*.json"))) == self._plan.ranks(name)

    def _rows(self, name: str, result: str) -> list[dict[str, Any]]:
        """Return what each rank of a job has written as `result`."""
        paths = (self._results_dir(name) / f"{result}.{rank}.json" for rank in range(self._plan.ranks(name)))
        return [json.loads(path.read_text()) for path in paths]

    def result(self, name: str, result: str) -> RunResult:
        """Return a measurement of the job `name`, which all of its ranks must have written."""
        return RunResult.of_ranks(self._rows(name, result), is_timed=self._plan.is_timed)


def _workers(job: LaunchedJob) -> dict[int, int]:
    job.reader.poll()
    return {rank: lines[-1].worker for rank, lines in job.reader.reports.lines.items()}
