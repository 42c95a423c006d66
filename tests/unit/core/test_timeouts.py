"""Timeouts scale with the workload unless the user sets them, and a pre-copy is tried only if it can pay off."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from keepstep import clock
from keepstep.agent.draining import NodeDrainer
from keepstep.config.settings import resolve
from keepstep.core.actions import Announce
from keepstep.core.events import Progressed, StateDescribed
from keepstep.core.job.validation import why_report_is_impossible
from keepstep.core.replicas.table import ReplicaTable
from keepstep.core.scheduling.precopy import reason_to_skip
from keepstep.core.timeouts import RULES, StepTimer, Workload
from keepstep.errors import UsageError
from keepstep.wire.deltas import apply_change, change_between
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.session import timeouts
from tests.unit.core.harness import of, training
from tests.unit.core.job.scheduling.test_migration import prepare, ready

GB = 10**9
LARGE = Workload(step_s=30.0, state_bytes=40 * GB, startup_s=360.0, nccl_setup_s=50.0)


@pytest.fixture
def session(tmp_path: Path) -> Iterator[Any]:
    with WorkerSegment.create(str(tmp_path / "page"), 0) as segment:
        link = SimpleNamespace(welcome=SimpleNamespace(timeouts={}))
        yield SimpleNamespace(segment=segment, link=link, setup_began_s=clock.running_s())


@pytest.mark.parametrize("name", ["members", "vote", "offer", "copy", "proof"])
def test_worker_timeouts_scale_unless_set(session: Any, name: str) -> None:
    assert timeouts.timeout_s(session, name) == RULES[name].minimum_s
    session.segment.count_step(30 * 10**9, 0)
    timeouts.measure(session, 40 * GB, started_now=True)
    assert session.segment.workload.startup_s > session.segment.workload.setup_s > 0
    assert timeouts.timeout_s(session, name) > RULES[name].minimum_s
    session.link.welcome.timeouts[name] = 7.0
    assert timeouts.timeout_s(session, name) == 7.0


def test_connect_timeout_grows_with_the_job_unless_set(session: Any) -> None:
    assert timeouts.connect_timeout_s(session, 8) == 15
    assert timeouts.connect_timeout_s(session, 2000) == 100
    session.link.welcome.timeouts["connect"] = 7.0
    assert timeouts.connect_timeout_s(session, 2000) == 7


def test_nccl_setup_gets_the_groups_timeout_until_it_is_measured(session: Any) -> None:
    session.fixed_nccl_setup_s = None
    assert timeouts.nccl_setup_timeout_s(session, True, 1800) == 1800
    assert timeouts.nccl_setup_timeout_s(session, True, 10) == 120
    for setup_s in (100, 1):
        timeouts.measure_nccl_setup(session, setup_s)
    assert timeouts.nccl_setup_timeout_s(session, False, 1800) == 400
    session.fixed_nccl_setup_s = 7
    assert timeouts.nccl_setup_timeout_s(session, True, 1800) == 7


def described(rank: int, workload: Workload) -> StateDescribed:
    return StateDescribed(worker=rank, rank=rank, step=2, shard="x", place="", workload=workload)


def test_replacement_is_told_the_largest_measurements() -> None:
    job = training(spares=1)
    for rank, workload in enumerate([Workload(startup_s=1.0), LARGE, Workload(state_bytes=1)]):
        job.send(described(rank, workload))
    job.die(1)
    job.advance_time(1.0)
    first, *_, last = of(Announce, job.past)
    assert apply_change(first, change_between(first, last)).workload == LARGE
    [stored] = (note for note in job.persisted("note") if note["about"] == "state")
    assert ReplicaTable.load(stored).workload == LARGE


@pytest.mark.parametrize("workload", [Workload(startup_s=1e30), Workload(state_bytes=-1)])
def test_impossible_measurements_are_rejected(workload: Workload) -> None:
    assert "cannot be" in why_report_is_impossible(described(0, workload), world_size=1, newest=0)


def test_drain_grace_scales(session: Any) -> None:
    draining = NodeDrainer(SimpleNamespace(living=lambda: [session]), None, print, print, lambda: False)
    assert draining.default_grace_s() == 20
    session.segment.workload = LARGE
    assert draining.default_grace_s() == 1390


@pytest.mark.parametrize(("scale", "limit_s"), [(True, 300), (False, 60)])
def test_switch_timeout_follows_the_step_time(scale: bool, limit_s: float) -> None:
    job = training(spares=1, scale_switch_timeout=scale)
    for step in range(10, 15):
        job.advance_time(30.0)
        job.send(Progressed(worker=0, generation=0, step=step, published=step))
    ready(job, prepare(job, 1))
    assert not of(Announce, job.advance_time(limit_s - 5))
    assert of(Announce, job.advance_time(10))


def test_step_timer_ignores_a_stall_and_a_restart() -> None:
    timer = StepTimer()
    for step, now_s in [(0, 0), (1, 300), (3, 304), (3, 305), (4, 306), (5, 900), (0, 950), (1, 1300)]:
        timer.observe(step, now_s)
    assert timer.step_s == 2


def test_timeouts_setting(tmp_path: Path) -> None:
    settings = resolve({"timeouts": "members=1h, vote=90"}, {}, tmp_path)
    assert settings["timeouts"] == {"members": 3600, "vote": 90}
    for text in ("90", "votes=1", "vote=", "vote=0", "vote=nan", "vote=25h", "vote=1,vote=2"):
        with pytest.raises(UsageError, match="--timeouts"):
            resolve({"timeouts": text}, {}, tmp_path)


@pytest.mark.parametrize(
    ("gradient_gb", "step_s", "nccl", "skips"),
    [(1, 2, False, True), (13, 30, False, False), (13, 30, True, True), (1, 30, True, False)],
)
def test_precopy_decision(gradient_gb: int, step_s: float, nccl: bool, skips: bool) -> None:
    reason = reason_to_skip(state_bytes=40 * GB, gradient_bytes=gradient_gb * GB, window_s=step_s, nccl=nccl)
    assert bool(reason) == skips
