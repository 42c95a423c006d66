"""The jobs of the GPU test, in order: DDP, FSDP2, HSDP and a CUDA graph, each with a kill, then model-aware mode."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from keepstep.client.job import find_run, request
from keepstep.core.text import counted
from keepstep.errors import KeepstepError
from keepstep.tools.doctor.gpu import gpu_results
from keepstep.tools.doctor.gpu.gpu_nodes import GpuJobPlan, GpuTestNodes
from keepstep.tools.doctor.gpu.gpu_results import KillTrial, RunResult
from keepstep.tools.doctor.gpu.time_limit import GpuTestLimit
from keepstep.tools.doctor.host import Check
from keepstep.tools.local_job import JobFailed, LaunchedJob

WORKLOAD = "keepstep.model_aware.doctor_workload"
MIN_RANKS = 2
STEPS_BETWEEN = 3
KILL_STEP = 54  # after the workload's first timed steps
COLLECTIVES_S = 60
PLAIN_COLLECTIVES_S = 3
PROGRESS_S = 30.0
ONE_QUEUE = {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}
SHARDED_JOBS = ("unprotected-sharded", "fsdp", "hsdp", "unprotected-graph", "graph")
JOBS_WITH_SPARE = ("transparent", "faults")
CHECKS = (
    *(
        f"{job} {check}"
        for job in ("transparent", "fsdp", "hsdp", "graph")
        for check in ("step overhead", "extra memory", "kill", "after recovery")
    ),
    *("mirror", "small collectives", "restart in place", "one hardware queue"),
    *("kill", "hang", "migration", "nccl abort", "summation order", "state transfer"),
    *("bit-exact", "step overhead", "extra memory"),
)


class GpuTest:
    """Runs the test on all GPUs. On a single node with three or more, the DDP jobs keep one for a spare.

    Attributes:
        stage: The name of the check that fails if the current job does.
    """

    def __init__(
        self, nodes: GpuTestNodes, limit: GpuTestLimit, state_mb: int, progress: Callable[[str], None]
    ) -> None:
        self.stage = "gpus"
        self._nodes = nodes
        self._limit = limit
        self._state_mb = state_mb
        self._progress = progress
        self._gpus_per_node = 0
        self._spares = 0
        self._job_deadline_s = 0.0
        self._progress_due_s = 0.0
        self._sharded_trials: list[KillTrial] = []

    def run(self) -> Iterator[Check]:
        """Yield the results. After a job fails, go on with those that do not need it. Raises GpuTestStopped."""
        yield (gpus := self._find_gpus())
        if gpus.outcome == "failed":
            return
        for part in (
            self._plain_ddp,
            self._ddp,
            self._plain_sharded,
            self._fsdp,
            self._hsdp,
            self._graph,
            self._model_aware,
        ):
            is_sharded = part in (self._fsdp, self._hsdp, self._graph)
            if is_sharded and not self._has_result("unprotected-sharded", "hsdp-after"):
                continue
            try:
                yield from part() or ()
            except KeepstepError as error:
                yield Check(
                    self.stage, "failed", str(error), "the archive has this job's logs and any stacks"
                )
                if self.stage in ("kill", "hang"):
                    yield Check("nccl abort", "failed", f"not confirmed: no recovery from the {self.stage}")
                if part == self._plain_ddp:
                    return

    def not_run(self, done: Sequence[Check]) -> list[Check]:
        """Return a warning for each check that is not among `done`, unless the test found no GPUs to run on."""
        names = {check.name for check in done}
        missing = [] if names == {"gpus"} else [name for name in CHECKS if name not in names]
        return [Check(name, "warning", "not run to its end, because of a failure above") for name in missing]

    def _find_gpus(self) -> Check:
        try:
            self._gpus_per_node = self._nodes.gpus_per_node()
        except JobFailed as error:
            return Check("gpus", "failed", str(error))
        if self._gpus < MIN_RANKS:
            found = (
                f"found {counted(self._gpus, 'visible NVIDIA GPU')}; the test needs 2, and 4 for all checks"
            )
            return Check("gpus", "failed", found, "check nvidia-smi and CUDA_VISIBLE_DEVICES")
        self._spares = int(self._nodes.count == 1 and self._gpus > MIN_RANKS)
        layout = f"{self._gpus} GPUs on {counted(self._nodes.count, 'node')}"
        return Check("gpus", "ok", f"{layout}; logs are in {self._nodes.folder}")

    @property
    def _gpus(self) -> int:
        return self._nodes.count * self._gpus_per_node

    # ---- torchrun and transparent mode ----------------------------------------------------------

    def _plain_ddp(self) -> None:
        self._begin("unprotected run", "timing DDP under torchrun")
        with self._launch("unprotected", "--layouts", "ddp", KEEPSTEP_DISABLE="1") as job:
            self._wait_for_exit(job)

    def _plain_sharded(self) -> None:
        self._begin(
            "unprotected sharded run", "timing FSDP2 and HSDP under torchrun, with one hardware queue"
        )
        arguments = (f"--collectives-s={PLAIN_COLLECTIVES_S}", "--layouts", "fsdp", "hsdp")
        with self._launch("unprotected-sharded", *arguments, KEEPSTEP_DISABLE="1", **ONE_QUEUE) as job:
            self._wait_for_exit(job)

    def _ddp(self) -> Iterator[Check]:
        with self._launch_with_kill("transparent", "ddp") as job:
            yield from self._costs(job, "ddp", "unprotected")
            trial = self._kill_trial(job, "ddp", "unprotected")
            self._wait_for_exit(job)
        yield from gpu_results.kill_checks(trial)

    def _fsdp(self) -> Iterator[Check]:
        with self._launch_with_kill("fsdp", "fsdp", f"--collectives-s={COLLECTIVES_S}", **ONE_QUEUE) as job:
            yield from self._costs(job, "fsdp", "unprotected-sharded")
            trial = self._kill_trial(job, "fsdp", "unprotected-sharded")
            self._sharded_trials.append(trial)
            yield from gpu_results.kill_checks(trial)
            yield gpu_results.mirror(trial, fell_back=_has_logged(job, b"slower than shared memory"))
            self._begin("small collectives", f"{COLLECTIVES_S} s of all-reduces")
            self._job_deadline_s += COLLECTIVES_S
            self._wait_for_exit(job)
        yield gpu_results.small_collectives(
            self._rows("fsdp", "collectives"),
            self._rows("unprotected-sharded", "collectives"),
            job.incidents()[len(trial.incidents) :],
        )

    def _hsdp(self) -> Iterator[Check]:
        # Without mirrors, the survivors must read their tensors from a GPU that waits for the dead rank.
        with self._launch_with_kill("hsdp", "hsdp", KEEPSTEP_REDUNDANCY="off", **ONE_QUEUE) as job:
            yield from self._costs(job, "hsdp", "unprotected-sharded")
            trial = self._kill_trial(job, "hsdp", "unprotected-sharded")
            self._wait_for_exit(job)
        yield from gpu_results.kill_checks(trial)
        yield gpu_results.restart_in_place([*self._sharded_trials, trial])
        yield gpu_results.one_queue([*self._sharded_trials, trial])

    def _graph(self) -> Iterator[Check]:
        self._begin("unprotected graph run", "timing HSDP in a CUDA graph under torchrun")
        with self._launch("unprotected-graph", "--layouts=graph", KEEPSTEP_DISABLE="1", **ONE_QUEUE) as job:
            self._wait_for_exit(job)
        # A survivor that is blocked behind its replay has to destroy that graph, or the abort would never end.
        with self._launch_with_kill("graph", "graph", KEEPSTEP_REDUNDANCY="off", **ONE_QUEUE) as job:
            yield from self._costs(job, "graph", "unprotected-graph")
            trial = self._kill_trial(job, "graph", "unprotected-graph")
            self._wait_for_exit(job)
        yield from gpu_results.kill_checks(trial)

    def _launch_with_kill(
        self, name: str, layout: str, *arguments: str, **environment: str
    ) -> contextlib.AbstractContextManager[LaunchedJob]:
        title = "HSDP in a CUDA graph" if layout == "graph" else layout.upper()
        self._begin(f"{name} run", f"timing {title} in transparent mode")
        return self._launch(
            name,
            *arguments,
            f"--layouts={layout}",
            KEEPSTEP_FAULTS=json.dumps([f"rank={self._ranks(name) - 1},step={KILL_STEP},at=backward"]),
            KEEPSTEP_REQUIRE_PROTECTION="1",  # the times of an unprotected job would say nothing
            **environment,
        )

    def _costs(self, job: LaunchedJob, layout: str, plain: str) -> Iterator[Check]:
        name = job.run_dir.name
        before = f"{layout}-before"
        self._wait(job, lambda: self._has_result(name, before), "the timed steps")
        yield from gpu_results.costs(self._result(name, before), self._result(plain, before), f"{name}_")

    def _kill_trial(self, job: LaunchedJob, layout: str, plain: str) -> KillTrial:
        name = job.run_dir.name
        rank = self._ranks(name) - 1
        self._begin(f"{name} kill", f"rank {rank}, in backward")
        self._wait(job, lambda: self._has_result(name, f"{layout}-after"), "the steps after the recovery")
        self._wait_for_recovery(job)
        return KillTrial(
            name=name,
            rank=rank,
            incidents=job.incidents(),
            before=self._result(name, f"{layout}-before"),
            after=self._result(name, f"{layout}-after"),
            plain_before=self._result(plain, f"{layout}-before"),
            plain_after=self._result(plain, f"{layout}-after"),
        )

    # ---- model-aware mode -----------------------------------------------------------------------

    def _model_aware(self) -> Iterator[Check]:
        self._begin("protected run", "starting DDP in model-aware mode")
        trials = []
        with self._launch("faults") as job:
            self._wait_for_steps(job)
            for name, rank in (("kill", 1), ("hang", 0), ("migration", self._ranks("faults") - 1)):
                if name == "migration" and not self._spares:
                    yield Check(
                        name, "warning", f"not tested: needs a run on one node with {MIN_RANKS + 1} GPUs"
                    )
                    continue
                trials.append(self._trial(job, name, rank))
                yield gpu_results.recovery(trials[-1])
        yield gpu_results.abort(trials)
        yield gpu_results.summation_order(job.reader.reports, trials, has_spare=bool(self._spares))
        yield gpu_results.transfer_rate(trials, fell_back=_has_logged(job, b"falling back to TCP"))

        steps = trials[-1].steps.stop
        self._begin("baseline run", f"repeating {steps} steps without faults")
        with self._launch("baseline", "--steps", str(steps)) as baseline:
            self._wait_for_exit(baseline)
        if incidents := baseline.incidents():
            raise JobFailed(f"an incident occurred without a fault: {incidents[0]['reason']}")
        baseline.reader.poll()
        yield gpu_results.exactness(baseline.reader.reports, job.reader.reports, steps)
        yield from gpu_results.costs(
            self._result("baseline", "ddp"), self._result("unprotected", "ddp-before")
        )

    def _trial(self, job: LaunchedJob, name: str, rank: int) -> gpu_results.RecoveryTrial:
        if self._spares:
            self._begin("spare", "waiting until it is ready")
            self._wait(job, lambda: "warm" in job.spares().values(), "a ready spare")
        self._begin(name, f"rank {rank}")
        first = self._committed(job)
        before = _workers(job)
        known = len(job.incidents())
        if name == "migration":
            move = {"rank": rank, "reason": "GPU test", "by": "keepstep doctor"}
            request(find_run(str(job.run_dir), None), "/api/moves", move)
        else:
            (self._results_dir(job.run_dir.name) / f"{name}-{rank}").touch()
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
        return min(line.step if line else 0 for line in map(job.newest, range(self._ranks(job.run_dir.name))))

    def _wait_for_steps(self, job: LaunchedJob) -> None:
        target = self._committed(job) + STEPS_BETWEEN
        self._wait(job, lambda: self._committed(job) >= target, f"step {target}")

    # ---- all jobs -------------------------------------------------------------------------------

    def _begin(self, stage: str, activity: str) -> None:
        self.stage = stage
        self._progress_due_s = self._limit.elapsed_s + PROGRESS_S
        self._progress(f"{stage}: {activity} ({self._limit.elapsed_s:.0f} of {self._limit.limit_s:.0f} s)")

    def _ranks(self, name: str) -> int:
        return self._gpus if name in SHARDED_JOBS else self._gpus - self._spares

    def _launch(
        self, name: str, *arguments: str, **environment: str
    ) -> contextlib.AbstractContextManager[LaunchedJob]:
        self._job_deadline_s = self._limit.elapsed_s + self._limit.job_s
        results = self._results_dir(name)
        results.mkdir()
        plan = GpuJobPlan(
            name=name,
            module=WORKLOAD,
            arguments=[str(results), f"--state-mb={self._state_mb}", f"--kill-step={KILL_STEP}", *arguments],
            ranks_per_node=self._ranks(name) // self._nodes.count,
            spares=self._spares if name in JOBS_WITH_SPARE else 0,
            environment=environment,
        )
        return self._nodes.running(plan)

    def _wait(self, job: LaunchedJob, condition: Callable[[], bool], awaited: str) -> None:
        """Raise JobFailed if the job ends or uses up its time before `condition` holds."""

        def is_reached() -> bool:
            exit_code = job.exit_code  # read first, because the job may reach the condition and then exit
            if condition():
                return True
            if exit_code is not None:
                errors = re.findall(
                    r"(?:\w+Error|keepstep: error): .+", job.console_path.read_text(errors="replace")
                )
                raise JobFailed(f"exit code {exit_code}: {errors[0] if errors else job.last_output()}")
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
        return len(list(self._results_dir(name).glob(f"{result}.*.json"))) == self._ranks(name)

    def _rows(self, name: str, result: str) -> list[dict[str, Any]]:
        """Return what each rank of a job has written as `result`."""
        paths = (self._results_dir(name) / f"{result}.{rank}.json" for rank in range(self._ranks(name)))
        return [json.loads(path.read_text()) for path in paths]

    def _result(self, name: str, result: str) -> RunResult:
        return RunResult.of_ranks(self._rows(name, result))


def _workers(job: LaunchedJob) -> dict[int, int]:
    job.reader.poll()
    return {rank: lines[-1].worker for rank, lines in job.reader.reports.lines.items()}


def _has_logged(job: LaunchedJob, text: bytes) -> bool:
    return any(text in path.read_bytes() for path in job.run_dir.glob("logs/*.stderr"))
