"""The jobs of the GPU test, in order.

DDP, FSDP2, HSDP and a CUDA graph each get a kill. The sharded jobs run again with one hardware queue, and
model-aware mode comes last.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from keepstep.client.job import find_run, request
from keepstep.core.faults import Fault
from keepstep.core.text import counted
from keepstep.errors import KeepstepError
from keepstep.tools.doctor.gpu import gpu_results, node_results
from keepstep.tools.doctor.gpu.gpu_nodes import FabricError, GpuJobPlan, GpuTestNodes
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
DDP_JOBS = ("unprotected", "transparent", "faults", "baseline")
BASELINES = {
    "ddp": "unprotected",
    "fsdp": "unprotected-sharded",
    "hsdp": "unprotected-sharded",
    "graph": "unprotected-graph",
}
JOBS_WITH_SPARE = ("transparent", "faults")
CHECKS = (
    *(
        f"{job} {check}"
        for job in ("transparent", "fsdp", "hsdp", "graph")
        for check in ("step overhead", "extra memory", "kill", "after recovery")
    ),
    *(
        f"{job}-one-queue {check}"
        for job in ("fsdp", "hsdp", "graph")
        for check in ("kill", "after recovery")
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
        self,
        nodes: GpuTestNodes,
        limit: GpuTestLimit,
        progress: Callable[[str], None],
        *,
        state_mb: int,
        kills_wait: bool,
    ) -> None:
        self.stage = "gpus"
        self._nodes = nodes
        self._limit = limit
        self._state_mb = state_mb
        self._kills_wait = kills_wait
        self._progress = progress
        self._gpus_per_node = 0
        self._spares = 0
        self._job_deadline_s = 0.0
        self._progress_due_s = 0.0
        self._is_recovering = False
        self._sharded_trials: list[KillTrial] = []

    def run(self) -> Iterator[Check]:
        """Yield the results until a fabric error. Raises GpuTestStopped."""
        yield (gpus := self._find_gpus())
        if gpus.outcome == "failed":
            return
        reports = self._nodes.reports()
        yield node_results.allocation(reports, self._gpus_per_node)
        yield node_results.error_sources(reports)
        self._progress(_kill_warning(kills_wait=self._kills_wait))
        with contextlib.suppress(FabricError):  # `conclusion` reports it
            yield from self._run_jobs()

    def conclusion(self, done: Sequence[Check]) -> list[Check]:
        """Return a warning for each check that is not among `done`, and the GPUs' errors. Empty without GPUs."""
        names = {check.name for check in done}
        if names == {"gpus"}:
            return []
        errors = node_results.gpu_errors(
            self._nodes.reports(), self._nodes.fabric_error(), silent_nodes=self._nodes.silent_nodes()
        )
        cause = "the fabric error below" if errors.outcome == "failed" else "a failure above"
        missing = [name for name in CHECKS if name not in names]
        return [
            *(Check(name, "warning", f"not run to its end, because of {cause}") for name in missing),
            errors,
        ]

    def _run_jobs(self) -> Iterator[Check]:
        """After a job fails, go on with those that do not need it."""
        # Each part has the job under torchrun that it needs, and that job's last result.
        sharded = ("unprotected-sharded", "hsdp-after")
        graph = ("unprotected-graph", "graph-after")
        parts: list[tuple[Callable[[], Iterator[Check] | None], tuple[str, str] | None]] = [
            (self._plain_ddp, None),
            (self._ddp, None),
            (self._plain_sharded, None),
            (self._fsdp, sharded),
            (self._hsdp, sharded),
            (self._plain_graph, sharded),
            (self._graph, graph),
            (self._fsdp_with_one_queue, sharded),
            (self._hsdp_with_one_queue, sharded),
            (self._graph_with_one_queue, graph),
            (self._model_aware, None),
        ]
        for part, needed in parts:
            self._nodes.check_fabric()
            if needed and not self._has_result(*needed):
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
        self._begin("unprotected sharded run", "timing FSDP2 and HSDP under torchrun")
        arguments = (f"--collectives-s={PLAIN_COLLECTIVES_S}", "--layouts", "fsdp", "hsdp")
        with self._launch("unprotected-sharded", *arguments, KEEPSTEP_DISABLE="1") as job:
            self._wait_for_exit(job)

    def _plain_graph(self) -> None:
        self._begin("unprotected graph run", "timing HSDP in a CUDA graph under torchrun")
        with self._launch("unprotected-graph", "--layouts=graph", KEEPSTEP_DISABLE="1") as job:
            self._wait_for_exit(job)

    def _ddp(self) -> Iterator[Check]:
        with self._launch_with_kill("transparent", "ddp") as job:
            yield from self._costs(job, "ddp")
            yield from gpu_results.kill_checks(self._kill_trial(job, "ddp"))
            self._wait_for_exit(job)

    def _fsdp(self) -> Iterator[Check]:
        with self._launch_with_kill("fsdp", "fsdp", f"--collectives-s={COLLECTIVES_S}") as job:
            yield from self._costs(job, "fsdp")
            trial = self._kill_trial(job, "fsdp")
            yield from gpu_results.kill_checks(trial)
            yield gpu_results.mirror(trial)
            self._begin("small collectives", f"{COLLECTIVES_S} s of all-reduces")
            self._job_deadline_s += COLLECTIVES_S
            self._wait_for_exit(job)
        yield gpu_results.small_collectives(
            self._rows("fsdp", "collectives"),
            self._rows(BASELINES["fsdp"], "collectives"),
            job.incidents()[len(trial.incidents) :],
        )

    def _hsdp(self) -> Iterator[Check]:
        with self._launch_with_kill("hsdp", "hsdp") as job:
            yield from self._costs(job, "hsdp")
            yield from gpu_results.kill_checks(self._kill_trial(job, "hsdp"))
            self._wait_for_exit(job)

    def _graph(self) -> Iterator[Check]:
        # A survivor that is blocked behind its replay has to destroy that graph, or the abort would never end.
        with self._launch_with_kill("graph", "graph") as job:
            yield from self._costs(job, "graph")
            yield from gpu_results.kill_checks(self._kill_trial(job, "graph"))
            self._wait_for_exit(job)

    def _fsdp_with_one_queue(self) -> Iterator[Check]:
        yield from self._with_one_queue("fsdp")

    def _hsdp_with_one_queue(self) -> Iterator[Check]:
        # Without mirrors, the survivors must read their tensors from a GPU that waits for the dead rank.
        yield from self._with_one_queue("hsdp", KEEPSTEP_REDUNDANCY="off")
        yield gpu_results.restart_in_place(self._sharded_trials)
        yield gpu_results.one_queue(self._sharded_trials)

    def _graph_with_one_queue(self) -> Iterator[Check]:
        yield from self._with_one_queue("graph", KEEPSTEP_REDUNDANCY="off")

    def _with_one_queue(self, layout: str, **environment: str) -> Iterator[Check]:
        with self._launch_with_kill(f"{layout}-one-queue", layout, **ONE_QUEUE, **environment) as job:
            self._wait_for_timed_steps(job, layout)
            yield from gpu_results.kill_checks(self._kill_trial(job, layout))
            self._wait_for_exit(job)

    def _launch_with_kill(
        self, name: str, layout: str, *arguments: str, **environment: str
    ) -> contextlib.AbstractContextManager[LaunchedJob]:
        title = "HSDP in a CUDA graph" if layout == "graph" else layout.upper()
        self._begin(f"{name} run", f"timing {title} in transparent mode")
        fault = Fault(rank=self._ranks(name) - 1, step=KILL_STEP, at="backward", wait=self._kills_wait)
        return self._launch(
            name,
            *arguments,
            *(() if self._kills_wait else ("--kills-in-transfer",)),
            f"--layouts={layout}",
            KEEPSTEP_FAULTS=json.dumps([str(fault)]),
            KEEPSTEP_REQUIRE_PROTECTION="1",  # the times of an unprotected job would say nothing
            **environment,
        )

    def _wait_for_timed_steps(self, job: LaunchedJob, layout: str) -> None:
        self._wait(job, lambda: self._has_result(job.run_dir.name, f"{layout}-before"), "the timed steps")

    def _costs(self, job: LaunchedJob, layout: str) -> Iterator[Check]:
        name = job.run_dir.name
        self._wait_for_timed_steps(job, layout)
        protected = self._result(name, f"{layout}-before")
        plain = self._result(BASELINES[layout], f"{layout}-before")
        yield from gpu_results.costs(protected, plain, f"{name}_")

    def _kill_trial(self, job: LaunchedJob, layout: str) -> KillTrial:
        name = job.run_dir.name
        rank = self._ranks(name) - 1
        self._begin(f"{name} kill", f"rank {rank}, in backward")
        with self._recovering():
            self._wait(job, lambda: self._has_result(name, f"{layout}-after"), "the steps after the recovery")
            self._wait_for_recovery(job)
        trial = KillTrial(
            name=name,
            rank=rank,
            incidents=job.incidents(),
            before=self._result(name, f"{layout}-before"),
            after=self._result(name, f"{layout}-after"),
            plain_before=self._result(BASELINES[layout], f"{layout}-before"),
            plain_after=self._result(BASELINES[layout], f"{layout}-after"),
        )
        if layout in ("fsdp", "hsdp"):
            self._sharded_trials.append(trial)
        return trial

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
        yield gpu_results.transfer_rate(trials, job.reader.reports)

        steps = trials[-1].steps.stop
        self._begin("baseline run", f"repeating {steps} steps without faults")
        with self._launch("baseline", "--steps", str(steps)) as baseline:
            self._wait_for_exit(baseline)
        if incidents := baseline.incidents():
            raise JobFailed(f"an incident occurred without a fault: {incidents[0]['reason']}")
        baseline.reader.poll()
        yield gpu_results.exactness(baseline.reader.reports, job.reader.reports, steps)
        yield from gpu_results.costs(
            self._result("baseline", "ddp"), self._result(BASELINES["ddp"], "ddp-before")
        )

    def _trial(self, job: LaunchedJob, name: str, rank: int) -> gpu_results.RecoveryTrial:
        if self._spares:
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
        return self._gpus - self._spares if name in DDP_JOBS else self._gpus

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
        return len(list(self._results_dir(name).glob(f"{result}.*.json"))) == self._ranks(name)

    def _rows(self, name: str, result: str) -> list[dict[str, Any]]:
        """Return what each rank of a job has written as `result`."""
        paths = (self._results_dir(name) / f"{result}.{rank}.json" for rank in range(self._ranks(name)))
        return [json.loads(path.read_text()) for path in paths]

    def _result(self, name: str, result: str) -> RunResult:
        return RunResult.of_ranks(self._rows(name, result))


def _kill_warning(*, kills_wait: bool) -> str:
    moment = (
        "Each kill waits until the GPUs stand still, which lowers that risk."
        if kills_wait
        else "With --kill wait=no, the kills come during transfers, so expect that."
    )
    return (
        "warning: this test kills ranks. That can fault the GPUs that share NVLink, and a cluster may then take the "
        f"node out of service. {moment} The first job has no kill: press Ctrl-C now to stop."
    )


def _workers(job: LaunchedJob) -> dict[int, int]:
    job.reader.poll()
    return {rank: lines[-1].worker for rank, lines in job.reader.reports.lines.items()}
