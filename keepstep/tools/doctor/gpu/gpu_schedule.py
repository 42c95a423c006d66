"""The order of the GPU test's parts, and the threads that run them.

DDP, FSDP2, HSDP and a CUDA graph each get a kill. The sharded jobs run again with one hardware queue, and
model-aware mode comes last. Timed jobs run one at a time. On a single GPU, they run side by side if there is room.
"""

from __future__ import annotations

import functools
import queue
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from keepstep.core.text import counted
from keepstep.errors import KeepstepError
from keepstep.platforms.gpu_sharing import LIMITS
from keepstep.system.host_memory import read_host_memory
from keepstep.tools.doctor.gpu import gpu_results, node_results
from keepstep.tools.doctor.gpu.gpu_nodes import FabricError, GpuTestNodes
from keepstep.tools.doctor.gpu.gpu_plan import MIN_RANKS, GpuTestPlan
from keepstep.tools.doctor.gpu.gpu_results import KillTrial
from keepstep.tools.doctor.gpu.gpu_runs import GpuJobRunner
from keepstep.tools.doctor.gpu.machine import usable_cpus
from keepstep.tools.doctor.gpu.time_limit import POLL_S, GpuTestLimit
from keepstep.tools.doctor.host import Check
from keepstep.tools.local_job import JobFailed

FIRST_JOB = "unprotected"


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuTestPart:
    """One job, or in model-aware mode a series of them. `job` names the largest.

    Attributes:
        needs: The job under torchrun whose results it needs.
    """

    job: str
    run: Callable[[GpuJobRunner], Iterable[Check] | None]
    needs: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class _PartEnded:
    job: str
    has_succeeded: bool
    error: Exception | None = None  # one that ends the whole test


def parts_of(plan: GpuTestPlan) -> list[GpuTestPart]:
    """Return the parts in the order in which they start."""

    def plain(*layouts: str, needs: str | None) -> GpuTestPart:
        run = functools.partial(GpuJobRunner.run_plain, layouts=layouts)
        return GpuTestPart(job=plan.baseline(layouts[0]), run=run, needs=needs)

    def killed(job: str, layout: str) -> GpuTestPart:
        run = functools.partial(GpuJobRunner.run_with_kill, name=job, layout=layout)
        return GpuTestPart(job=job, run=run, needs=plan.baseline(layout))

    sharded = [("fsdp", "hsdp")] if plan.is_timed else [("fsdp",), ("hsdp",)]
    model_aware = GpuTestPart(job="faults", run=GpuJobRunner.run_model_aware, needs=FIRST_JOB)
    transparent = [
        killed("transparent", "ddp"),
        *(plain(*layouts, needs=FIRST_JOB) for layouts in sharded),
        killed("fsdp", "fsdp"),
        killed("hsdp", "hsdp"),
        plain("graph", needs=plan.baseline("hsdp") if plan.is_timed else FIRST_JOB),
        killed("graph", "graph"),
        *(killed(f"{layout}-one-queue", layout) for layout in ("fsdp", "hsdp", "graph")),
    ]
    # Side by side, the longest part starts first.
    others = [*transparent, model_aware] if plan.is_timed else [model_aware, *transparent]
    return [plain("ddp", needs=None), *others]


class GpuTest:
    """Runs the test on all GPUs. Only the thread that iterates `run` uses it."""

    def __init__(
        self,
        nodes: GpuTestNodes,
        limit: GpuTestLimit,
        progress: Callable[[str], None],
        *,
        state_mb: int | None,
        kills_wait: bool,
    ) -> None:
        self._nodes = nodes
        self._limit = limit
        self._progress = progress
        self._state_mb = state_mb
        self._kills_wait = kills_wait
        self._plan = GpuTestPlan(nodes=nodes.count, gpus_per_node=MIN_RANKS)  # until they are counted
        self._runners: dict[str, GpuJobRunner] = {}
        self._stopped_stages: list[str] = []

    @property
    def stage(self) -> str:
        """The checks that were under way when the test was stopped."""
        return ", ".join(self._stopped_stages) or "gpus"

    def run(self) -> Iterator[Check]:
        """Yield the results until a fabric error. Raises GpuTestStopped."""
        yield (gpus := self._find_gpus())
        if gpus.outcome == "failed":
            return
        plan = self._plan
        if plan.has_migration_job or not plan.is_timed:
            yield sharing_check(plan)
        reports = self._nodes.reports()
        yield node_results.allocation(reports, plan.gpus_per_node)
        yield node_results.error_sources(reports)
        if plan.gpus > 1:
            self._progress(_kill_warning(kills_wait=self._kills_wait))
        try:
            yield from self._run_parts(parts_of(plan))
        except FabricError:  # `conclusion` reports it
            return
        trials = self._sharded_trials()
        if any(trial.name == "hsdp-one-queue" for trial in trials):
            yield gpu_results.restart_in_place(trials)
            yield gpu_results.one_queue(trials)

    def conclusion(self, done: Sequence[Check]) -> list[Check]:
        """Return a warning for each check that is not among `done`, and the GPUs' errors. Empty without GPUs."""
        names = {check.name for check in done}
        if names == {"gpus"}:
            return []
        errors = node_results.gpu_errors(
            self._nodes.reports(), self._nodes.fabric_error(), silent_nodes=self._nodes.silent_nodes()
        )
        cause = "the fabric error below" if errors.outcome == "failed" else "a failure above"
        missing = [name for name in self._plan.checks if name not in names]
        return [
            *(Check(name, "warning", f"not run to its end, because of {cause}") for name in missing),
            errors,
        ]

    def _find_gpus(self) -> Check:
        try:
            gpus_per_node = self._nodes.gpus_per_node()
        except JobFailed as error:
            return Check("gpus", "failed", str(error))
        if not gpus_per_node:
            fix = "check nvidia-smi and CUDA_VISIBLE_DEVICES"
            return Check("gpus", "failed", "found 0 visible NVIDIA GPUs", fix)
        self._plan = GpuTestPlan(
            nodes=self._nodes.count, gpus_per_node=gpus_per_node, chosen_state_mb=self._state_mb
        )
        layout = f"{counted(self._plan.gpus, 'GPU')} on {counted(self._nodes.count, 'node')}"
        return Check("gpus", "ok", f"{layout}; logs are in {self._nodes.folder}")

    def _run_parts(self, parts: Sequence[GpuTestPart]) -> Iterator[Check]:
        """After a job fails, go on with those that do not need it. Raise an error only once all jobs have ended."""
        waiting = list(parts)
        running: dict[str, int] = {}  # the workers of each part
        baselines: set[str | None] = {None}
        messages: queue.SimpleQueue[Check | _PartEnded] = queue.SimpleQueue()
        workers_at_once = 0
        errors: list[Exception] = []
        while True:
            for part in [part for part in waiting if part.needs in baselines]:
                workers = self._plan.workers(part.job)
                if errors or (running and sum(running.values()) + workers > workers_at_once):
                    break
                waiting.remove(part)
                running[part.job] = workers
                self._start(part, messages.put)
            if not running:
                break
            try:
                message = messages.get(timeout=POLL_S)  # each wait of a part ends with the time limit
            except queue.Empty:
                continue
            if isinstance(message, Check):
                yield message
                continue
            del running[message.job]
            if message.error is not None:
                errors.append(message.error)
                self._stopped_stages.append(self._runners[message.job].stage)
            elif message.job == FIRST_JOB:
                if not message.has_succeeded:  # no kill may follow on GPUs that cannot even train
                    break
                baselines.add(message.job)
                workers_at_once = self._workers_at_once()
            elif self._runners[message.job].has_baseline:
                baselines.add(message.job)
        if errors:
            raise errors[0]

    def _workers_at_once(self) -> int:
        """Measure the room after the first job. Only a process with a CUDA context learns the GPU's free memory."""
        return self._plan.workers_at_once(
            cpus=usable_cpus(),
            host_bytes=read_host_memory().available_bytes,
            gpu_bytes=self._runners[FIRST_JOB].result(FIRST_JOB, "ddp-after").free_bytes,
        )

    def _start(self, part: GpuTestPart, send: Callable[[Check | _PartEnded], None]) -> None:
        runner = GpuJobRunner(
            self._nodes, self._limit, self._plan, self._progress, kills_wait=self._kills_wait
        )
        self._runners[part.job] = runner

        def run() -> None:
            try:
                self._nodes.check_fabric()
                for check in part.run(runner) or ():
                    send(check)
            except KeepstepError as error:
                stage = runner.stage
                send(Check(stage, "failed", str(error), "the archive has this job's logs and any stacks"))
                if stage in ("kill", "hang"):
                    send(Check("nccl abort", "failed", f"not confirmed: no recovery from the {stage}"))
                send(_PartEnded(job=part.job, has_succeeded=False))
            except Exception as error:  # the test's thread raises it again
                send(_PartEnded(job=part.job, has_succeeded=False, error=error))
            else:
                send(_PartEnded(job=part.job, has_succeeded=True))

        threading.Thread(target=run, name=f"keepstep-{part.job}").start()

    def _sharded_trials(self) -> list[KillTrial]:
        runners = (runner for job, runner in self._runners.items() if job.startswith(("fsdp", "hsdp")))
        return [runner.kill_trial for runner in runners if runner.kill_trial is not None]


def sharing_check(plan: GpuTestPlan) -> Check:
    """Say which jobs share GPUs, and what the test therefore leaves out."""
    if plan.is_timed:
        return Check("shared gpu", "ok", f"only in the migration, a spare shares a rank's GPU. {LIMITS}")
    found = f"all ranks and spares share the GPU, so no step is timed. {LIMITS}"
    return Check("shared gpu", "warning", found, "all checks need 4 GPUs")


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
