"""Replicas in one NVLink domain share a mirror, which `--redundancy auto` gives up if it slows the job."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.client.views.status import _local_mirror_lines, _nvlink_lines
from keepstep.core.actions import Announce, Persist, SaveCheckpoint
from keepstep.core.events import (
    AgentJoined,
    MirrorChanged,
    OverheadMeasured,
    SelfCheckFailed,
    SelfCheckPassed,
    StateDescribed,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.job.protection.replica_rules import replicas
from keepstep.core.overhead import OverheadTimed
from keepstep.core.state.protection.mirrors import Mirrors
from tests.unit.core.checkpointing_job import CheckpointingJob, stored
from tests.unit.core.harness import Job, of, report_failure, report_plan
from tests.unit.core.job.protection.test_mirror_locality import RARE_SAVES


class GpuJob(CheckpointingJob):
    """One rank for each letter of `shards`, spread evenly over `nodes`. `domains` has the first nodes' labels."""

    def __init__(
        self, shards="aaaa", *, nodes=1, spare_nodes=0, domains=(), uses_gpu=True, is_saved=True, **config
    ):
        self.spec = config.pop("spec", RARE_SAVES)
        self.shards = shards
        self.uses_gpu = uses_gpu
        self.domains = dict(enumerate(domains))
        self.slots = len(shards) // nodes
        self.node_count = nodes + spare_nodes
        self.step = 0
        sizes = {"world_size": len(shards), "nodes": nodes, "spares": 0}
        Job.__init__(self, JobMachine(JobConfig(**sizes, checkpoints=self.spec, **config)))
        self.state = self.machine.state
        self.join_all()
        if self.spec:
            self.find()
        self.begin()
        if self.spec and is_saved:
            self.save(self.step)

    def join_all(self, workers_of=lambda node: ()):
        for index in range(self.node_count):
            node = f"node{index}"
            labels = {"nvlink": self.domains[index]} if index in self.domains else {}
            workers = tuple(worker.number for worker in workers_of(node))
            self.send(
                AgentJoined(node=node, peer=f"{node}:1", slots=self.slots, labels=labels, workers=workers)
            )

    def begin(self):
        self.start_ranks().run(5)
        for rank, worker in enumerate(self.generation.ranks):
            shard = self.shards[rank]
            self.send(
                StateDescribed(
                    worker=worker, rank=rank, step=2, shard=shard, place=shard, uses_gpu=self.uses_gpu
                )
            )
        return self.run(1).report()

    @property
    def announced(self):
        return of(Announce, self.past)[-1]

    @property
    def status(self):
        return self.machine.snapshot()

    def run(self, steps):
        """Train with steps of one second."""
        self.now_s += steps
        self.step += steps
        self.train(self.step).advance_time(0.2)
        return self

    def report(self, **fields):
        for rank, node in self.announced.mirrors.items():
            report = MirrorChanged(worker=self.generation.ranks[rank], rank=rank, node=node, covered_on=node)
            self.send(replace(report, **fields))
        self.advance_time(1.5)
        return self

    def measure(self, *overheads):
        """Train for a window of ten steps with each of these overheads of the mirrors."""
        for overhead in overheads:
            window = OverheadTimed(
                steps=10, steps_s=10 * (1 + overhead), mirror_s=10 * overhead, snapshot_s=0.5
            )
            self.run(10).send(OverheadMeasured(window=window))
        return self.run(1)

    def give_up(self):
        assert not self.measure(0.05, 0.05, 0.05).announced.mirrors
        return self

    def await_retry(self):
        """Return the time until the mirror is assigned again."""
        began_s = self.now_s
        for _ in range(1000):
            if self.run(50).announced.mirrors:
                self.report()
                return self.now_s - began_s
        raise AssertionError("the mirror is never tried again")

    def fail_save(self):
        name = self.run(1).begin_save(self.step)
        for rank in range(len(self.shards)):
            self.write(name, self.step, rank, error="the disk is full")
        return self.run(1)


# ---- assignment ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "mirrors", "owners"),
    [
        ({}, {0: "node0"}, {1: 0, 2: 0, 3: 0}),
        ({"shards": "abab"}, {0: "node0", 1: "node0"}, {2: 0, 3: 1}),
        ({"spare_nodes": 1}, {0: "node1"}, {1: 0, 2: 0, 3: 0}),
        ({"spare_nodes": 1, "redundancy": "local"}, {0: "node0"}, {1: 0, 2: 0, 3: 0}),
        ({"nodes": 2, "domains": ("rack1", "rack1")}, {0: "node0"}, {1: 0, 2: 0, 3: 0}),
        ({"shards": "aabb", "nodes": 2}, {0: "node1", 2: "node0"}, {1: 0, 3: 2}),
        ({"nodes": 2}, {}, {}),
        ({"nodes": 2, "domains": ("rack1", "rack2")}, {}, {}),
        ({"nodes": 2, "domains": ("rack1",)}, {}, {}),
        ({"nodes": 2, "domains": ("none", "none")}, {}, {}),
        ({"domains": ("none",)}, {}, {}),
        ({"uses_gpu": False}, {}, {}),
        ({"uses_gpu": False, "spare_nodes": 1}, dict.fromkeys(range(4), "node1"), {}),
        ({"redundancy": "off"}, {}, {}),
        ({"redundancy": "mirror"}, dict.fromkeys(range(4), "node0"), {}),
    ],
    ids=str,
)
def test_replica_set_in_one_domain_gets_one_mirror(options, mirrors, owners) -> None:
    job = GpuJob(**options)
    assert (job.announced.mirrors, job.announced.mirror_owners) == (mirrors, owners)
    assert (job.status["mirrors"]["nvlink"] is None) == (not owners)


def test_replica_with_private_state_gets_its_own_mirror() -> None:
    job = GpuJob()
    job.send(MirrorChanged(worker=2, rank=2, node="", required=True))
    assert job.run(1).announced.mirrors.keys() == {0, 2}
    assert job.announced.mirror_owners == {1: 0, 3: 0}


@pytest.mark.parametrize("redundancy", ["auto", "off"])
def test_job_that_loses_all_ranks_rolls_back_only_without_the_mirror(redundancy: str) -> None:
    job = GpuJob(redundancy=redundancy, default_restart_budget=True)
    for worker in job.generation.ranks:
        job.die(worker)
    job.advance_time(2)
    assert job.state.lifecycle.restarting == (redundancy == "off")


@pytest.mark.parametrize("worker", [0, 2])
def test_mirror_is_dropped_while_a_replica_is_unprotected(worker: int) -> None:
    job = GpuJob("abab")
    job.send(SelfCheckFailed(worker=worker, check="replica", reason="it keeps its logits"))
    assert job.run(1).announced.mirror_owners == {3: 1}
    job.send(SelfCheckPassed(worker=worker, check="replica"))
    assert job.run(1).announced.mirror_owners == {2: 0, 3: 1}


def test_mirror_that_no_node_takes_is_reported_and_not_announced() -> None:
    job = GpuJob().report(covered_on="", failure="refused", reason="no memory")
    assert not job.announced.mirrors and not job.announced.mirror_owners
    assert "cannot mirror rank 0: no memory" in job.log_text()
    assert job.status["mirrors"]["nvlink"]["exposed_ranks"] == [0, 1, 2, 3]
    assert job.status["protection"]["on"]


def test_status_and_table_count_all_ranks_that_share_a_mirror() -> None:
    job = GpuJob().report(memory_bytes=100)
    mirrors = job.status["mirrors"]
    assert (mirrors["covered"], mirrors["local_ranks"], mirrors["memory_bytes"]) == (4, [0, 1, 2, 3], 100)
    assert "covers their failing together" in _nvlink_lines(job.status)[0]
    rows = replicas(job.state)["ranks"]
    assert [(row["mirror"], row["mirror_owner"], row["mirror_bytes"]) for row in rows[:2]] == [
        ("covered", None, 100),
        ("covered", 0, 0),
    ]


def test_replicas_on_several_nodes_are_not_shown_as_lost_with_a_host() -> None:
    job = GpuJob(nodes=2, domains=("rack1", "rack1"))
    assert not _local_mirror_lines(job.status)
    assert not replicas(job.state)["mirrors"]["local_ranks"]


def test_mirror_on_another_node_gives_no_warning_about_the_ranks_node() -> None:
    assert "losing that node" not in GpuJob(spare_nodes=1).log_text()


def test_note_of_an_earlier_release_has_no_shared_mirrors() -> None:
    mirrors = Mirrors()
    mirrors.restore({"ranks": {"0": {"node": "a", "refused_by": []}}})
    assert (mirrors.assigned(), mirrors.owners()) == ({0: "a"}, {})


# ---- cost ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("overheads", "is_kept"),
    [
        ((0.021, 0.021, 0.021), False),
        ((0.019,) * 6, True),
        ((0.5, 0.5), True),
        ((0.5, 0.5, 0.01, 0.5, 0.5), True),
    ],
)
def test_mirror_is_given_up_if_it_keeps_adding_over_two_percent(overheads, is_kept: bool) -> None:
    job = GpuJob().measure(*overheads)
    assert bool(job.announced.mirrors) == bool(job.announced.mirror_owners) == is_kept


def test_status_says_what_is_covered_without_the_mirror() -> None:
    assert _nvlink_lines(GpuJob().give_up().run(119).status) == [
        "replicas that share NVLink (ranks 0-3) cover the failure of one of them, but not one that spreads over NVLink",
        "their mirror was given up because it added 5.0% to each step; it is tried again in 8 min",
    ]


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"spec": None}, "the job has no --checkpoint-dir"),
        ({"require_protection": True}, "--require-protection is set"),
        ({"redundancy": "local"}, "--redundancy local is set"),
        ({"max_restarts": 0}, "--max-restarts 0 allows no rollback"),
    ],
)
def test_one_warning_says_why_a_costly_mirror_is_kept(options: dict, why: str) -> None:
    job = GpuJob(**options).measure(*[0.05] * 8)
    assert job.announced.mirrors
    assert job.log_text().count(f"add 5.0% to each step. They are kept because {why}") == 1


def test_mirrors_of_all_ranks_are_never_given_up() -> None:
    assert len(GpuJob(redundancy="mirror").measure(*[0.5] * 8).announced.mirrors) == 4


@pytest.mark.parametrize("rank", [0, 2])
def test_mirror_is_kept_if_steps_wait_for_a_required_one_anyway(rank: int) -> None:
    job = GpuJob()
    job.send(MirrorChanged(worker=rank, rank=rank, node=job.announced.mirrors.get(rank, ""), required=True))
    assert 1 in job.measure(*[0.5] * 8).announced.mirror_owners


def test_mirror_waits_for_a_first_checkpoint_that_it_requests() -> None:
    job = GpuJob(is_saved=False).measure(0.05, 0.05, 0.05)
    assert of(SaveCheckpoint, job.past)[-1].multiple_of == 1
    assert job.announced.mirrors
    job.save(job.step)
    assert not job.measure(0.05).announced.mirrors


def test_mirror_on_another_node_becomes_local_before_it_is_given_up() -> None:
    job = GpuJob(spare_nodes=1).measure(0.5, 0.5, 0.5).report()
    assert job.announced.mirrors == {0: "node0"}
    assert "their mirror is local because it added 50.0%" in _nvlink_lines(job.status)[1]
    assert job.measure(0.01, 0.01, 0.01).announced.mirrors == {0: "node0"}
    job.give_up().await_retry()
    assert job.announced.mirrors == {0: "node1"}


def test_cost_during_a_long_save_counts_only_if_it_outlasts_it() -> None:
    job = GpuJob().run(1)
    step = job.step
    name = job.begin_save(step)
    assert job.measure(*[0.05] * 5).announced.mirrors
    for rank in range(4):
        job.write(name, step, rank)
    job.commit()
    assert job.measure(0.05, 0.05).announced.mirrors
    assert not job.measure(0.05).announced.mirrors


def test_mirror_returns_while_saves_keep_failing() -> None:
    job = GpuJob().give_up()
    assert not job.fail_save().fail_save().announced.mirrors
    assert job.fail_save().measure(*[0.05] * 4).announced.mirror_owners == {1: 0, 2: 0, 3: 0}


def test_retries_become_rarer_until_the_mirror_stays_cheap() -> None:
    job = GpuJob()
    intervals_s = [job.give_up().await_retry() for _ in range(3)]
    assert intervals_s == pytest.approx([600, 1200, 2400], abs=60)
    assert job.run(10**5).give_up().await_retry() == pytest.approx(600, abs=60)


def test_retries_of_a_very_costly_mirror_take_one_percent_of_the_time() -> None:
    assert GpuJob().measure(1.0, 1.0, 1.0).await_retry() == pytest.approx(3000, abs=60)


@pytest.mark.parametrize("clock_s", [1.0, 1e7])
@pytest.mark.parametrize("is_given_up", [False, True])
def test_new_controller_keeps_the_decision(clock_s: float, is_given_up: bool) -> None:
    job = GpuJob(replace_unit="rank")
    if is_given_up:
        job.give_up()
    before = job.announced
    members = job.state.members
    shift_s = clock_s - job.now_s
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past), clock_shift_s=shift_s)
    job.state = job.machine.state
    job.now_s = clock_s
    job.join_all(members.of_node)
    assert job.run(1).announced is not before
    assert (job.announced.mirrors, job.announced.mirror_owners) == (before.mirrors, before.mirror_owners)
    if is_given_up:
        assert job.await_retry() == pytest.approx(600, abs=60)


def test_mirror_stays_given_up_after_a_rollback() -> None:
    job = GpuJob().give_up()
    report_failure(job, 0)
    job.advance_time(10)
    report_plan(job, 0, None)
    job.start_ranks().find(stored(6, world_size=4)).begin()
    assert job.generation.checkpoint
    assert not job.announced.mirrors
    assert job.status["mirrors"]["nvlink"]["stage"] == "given_up"
