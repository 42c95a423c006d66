"""Which jobs of `keepstep doctor --gpu` share GPUs, and which run side by side."""

from __future__ import annotations

import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepstep.platforms.gpu_sharing import LIMITS
from keepstep.tools.doctor.gpu import gpu_schedule
from keepstep.tools.doctor.gpu.gpu_nodes import GpuTestNodes
from keepstep.tools.doctor.gpu.gpu_plan import CHECKS, MIGRATION_JOB, GpuTestPlan
from keepstep.tools.doctor.gpu.gpu_runs import GpuJobRunner
from keepstep.tools.doctor.gpu.time_limit import GpuTestLimit, GpuTestStopped
from keepstep.tools.local_job import JobFailed

ONE_GPU = GpuTestPlan(nodes=1, gpus_per_node=1)
GB = 1 << 30


def jobs_of(plan: GpuTestPlan) -> list[str]:
    jobs = [part.job for part in gpu_schedule.parts_of(plan)]
    return [*jobs, "baseline", *([MIGRATION_JOB] if plan.has_migration_job else [])]


@pytest.mark.parametrize(
    ("nodes", "gpus", "sharing"), [(1, 2, [MIGRATION_JOB]), (1, 3, []), (1, 8, []), (2, 1, []), (2, 8, [])]
)
def test_timed_jobs_have_their_own_gpus_and_run_alone(nodes: int, gpus: int, sharing: list[str]) -> None:
    plan = GpuTestPlan(nodes=nodes, gpus_per_node=gpus)
    assert [job for job in jobs_of(plan) if plan.shares(job)] == sharing
    assert plan.workers_at_once(cpus=200, host_bytes=2000 * GB, gpu_bytes=140 * GB) == 0
    assert (plan.checks, plan.state_mb, plan.kill_step) == (list(CHECKS), 1000, 54)


@pytest.mark.parametrize(
    ("nodes", "gpus", "sizes"), [(1, 1, (2, 1, 4)), (1, 2, (2, 0, 2)), (1, 4, (3, 1, 4)), (2, 4, (8, 0, 8))]
)
def test_sizes_follow_the_gpus(nodes: int, gpus: int, sizes: tuple[int, int, int]) -> None:
    plan = GpuTestPlan(nodes=nodes, gpus_per_node=gpus)
    assert (plan.ranks("faults"), plan.spares("faults"), plan.ranks("hsdp")) == sizes
    for part in gpu_schedule.parts_of(plan):
        if part.needs and not part.job.startswith("unprotected"):
            assert plan.ranks(part.job) == plan.ranks(part.needs), part.job


def test_one_gpu_leaves_out_only_what_it_cannot_show() -> None:
    assert all(ONE_GPU.shares(job) for job in jobs_of(ONE_GPU))
    left_out = {name.rpartition(" ")[2] for name in set(CHECKS) - set(ONE_GPU.checks)}
    assert left_out == {"overhead", "recovery", "order"}
    assert LIMITS in gpu_schedule.sharing_check(ONE_GPU).found


@pytest.mark.parametrize(
    ("cpus", "host_gb", "gpu_gb", "state_mb", "workers"),
    [(16, 128, 139, None, 24), (16, 16, 139, None, 3), (16, 128, 7, None, 3), (16, 128, 139, 5000, 5)],
)
def test_scarcest_resource_limits_the_workers(
    cpus: int, host_gb: int, gpu_gb: int, state_mb: int | None, workers: int
) -> None:
    plan = replace(ONE_GPU, chosen_state_mb=state_mb)
    assert plan.workers_at_once(cpus=cpus, host_bytes=host_gb * GB, gpu_bytes=gpu_gb * GB) == workers


class FakeJobs:
    """Runs the schedule for one GPU with jobs that only note their start, wait for `together`, or raise."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, room: int) -> None:
        self.started: list[str] = []
        self.ended: list[str] = []
        self.errors: dict[str, Exception] = {}
        self.together: tuple[str, ...] = ()
        self.most_workers = 0
        self._lock = threading.Lock()
        self._meeting = threading.Barrier(2, timeout=30)
        parts = [
            replace(part, run=lambda runner, job=part.job: self._run(runner, job))
            for part in gpu_schedule.parts_of(ONE_GPU)
        ]
        monkeypatch.setattr(gpu_schedule, "parts_of", lambda plan: parts)
        monkeypatch.setattr(gpu_schedule.GpuTest, "_workers_at_once", lambda test: room)
        limit = GpuTestLimit(900)
        nodes = GpuTestNodes(folder, limit)
        monkeypatch.setattr(nodes, "gpus_per_node", lambda: 1)
        report = SimpleNamespace(cpus=16, memory_bytes=GB, gaps={})
        monkeypatch.setattr(nodes, "reports", lambda: [report])
        self.test = gpu_schedule.GpuTest(nodes, limit, print, state_mb=None, kills_wait=True)

    def _run(self, runner: GpuJobRunner, job: str) -> None:
        runner.stage = job
        with self._lock:
            self.started.append(job)
            workers = sum(map(ONE_GPU.workers, set(self.started) - set(self.ended)))
            self.most_workers = max(self.most_workers, workers)
        if job in self.together:
            self._meeting.wait()
        with self._lock:
            self.ended.append(job)
        if job in self.errors:
            raise self.errors[job]
        runner.has_baseline = job.startswith("unprotected")

    def failures(self) -> list[str]:
        return [check.name for check in self.test.run() if check.outcome == "failed"]


def test_jobs_run_side_by_side_within_the_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = FakeJobs(tmp_path, monkeypatch, room=6)
    jobs.together = ("faults", "transparent")
    assert jobs.failures() == []
    assert jobs.most_workers == 6 and jobs.ended[0] == "unprotected"
    assert sorted(jobs.ended) == sorted(set(jobs_of(ONE_GPU)) - {"baseline"})


def test_job_that_exceeds_the_room_runs_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = FakeJobs(tmp_path, monkeypatch, room=1)
    assert jobs.failures() == []
    assert jobs.started == [part.job for part in gpu_schedule.parts_of(ONE_GPU)]


def test_failed_baseline_skips_only_its_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = FakeJobs(tmp_path, monkeypatch, room=24)
    jobs.errors = {"unprotected-hsdp": JobFailed("exit code 1"), "fsdp": JobFailed("exit code 1")}
    assert sorted(jobs.failures()) == ["fsdp", "unprotected-hsdp"]
    assert set(jobs_of(ONE_GPU)) - set(jobs.started) == {"hsdp", "hsdp-one-queue", "baseline"}


def test_failed_first_job_prevents_all_kills(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = FakeJobs(tmp_path, monkeypatch, room=24)
    jobs.errors = {"unprotected": JobFailed("exit code 1")}
    assert jobs.failures() == jobs.started == ["unprotected"]


def test_stop_is_raised_after_all_running_jobs_have_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs = FakeJobs(tmp_path, monkeypatch, room=6)
    jobs.together = ("faults", "transparent")
    jobs.errors = dict.fromkeys(jobs.together, GpuTestStopped("the time is up"))
    with pytest.raises(GpuTestStopped):
        jobs.failures()
    assert sorted(jobs.ended) == ["faults", "transparent", "unprotected"]
    assert sorted(jobs.test.stage.split(", ")) == ["faults", "transparent"]
