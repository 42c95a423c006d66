"""`--redundancy auto` moves mirrors to their own nodes while the network delays the steps."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest

from keepstep.client.views.status import _local_mirror_lines
from keepstep.core.actions import Announce, Persist, SaveCheckpoint
from keepstep.core.events import AgentJoined, LeaveAnnounced, MirrorChanged, StateDescribed
from keepstep.core.job.machine import JobMachine
from tests.unit.core.checkpointing_job import SPEC, CheckpointingJob, stored
from tests.unit.core.harness import of, report_failure, report_plan

RARE_SAVES = replace(SPEC, every_s=0.0, every_steps=10**9)
SLOW = {"delay_percent": 300, "step_s": 4.0, "network": "slow"}


class ShardedJob(CheckpointingJob):
    """One mirrored rank per node."""

    def __init__(self, spec=RARE_SAVES, *, ranks=3, is_saved=True, host=None, **config):
        self.host = host
        super().__init__(spec, world_size=ranks, nodes=ranks, **config)
        self.ranks = list(range(ranks))
        self.step = 0
        if spec:
            self.find()
        self.begin()
        if spec and is_saved:
            self.save(self.step)

    def send(self, event, after_s=0.001):
        if self.host and isinstance(event, AgentJoined):
            event = replace(event, peer=self.host.format(event.node[-1]))
        return super().send(event, after_s)

    def begin(self):
        self.start_ranks().run(5)
        for rank, worker in enumerate(self.generation.ranks):
            self.send(StateDescribed(worker=worker, rank=rank, step=2, shard=str(rank), place=str(rank)))
        self.run(1).report()

    @property
    def assigned(self):
        return dict(of(Announce, self.past)[-1].mirrors)

    @property
    def local(self):
        return [rank for rank, node in sorted(self.assigned.items()) if node == self.state.node_of_rank(rank)]

    def run(self, steps):
        """Train with steps of one second."""
        self.now_s += steps
        self.step += steps
        self.train(self.step).advance_time(0.2)
        return self

    def report(self, ranks=None, covered_on=None, **fields):
        assigned = self.assigned
        for rank in self.ranks if ranks is None else ranks:
            nodes = {"node": assigned[rank], "covered_on": (covered_on or assigned)[rank]}
            self.send(MirrorChanged(worker=self.generation.ranks[rank], rank=rank, **nodes, **fields))
        self.advance_time(1.5)
        return self

    def move(self):
        self.report(**SLOW).report().report(step_s=1.0)
        assert self.local == self.ranks
        return self

    def await_retry(self):
        """Return the time until the mirrors are on the network again."""
        began_s = self.now_s
        for _ in range(1000):
            if not self.run(200).local:
                return self.now_s - began_s
        raise AssertionError("the network is never tried again")

    def fail_save(self):
        name = self.run(1).begin_save(self.step)
        for rank in self.ranks:
            self.write(name, self.step, rank, error="the disk is full")
        return self.run(1)


def test_only_the_delayed_mirrors_move() -> None:
    job = ShardedJob().report([1], **SLOW)
    assert job.local == [1]
    assert not job.state.mirrors.uncovered
    assert "the network added 300%" in job.report([1], step_s=1.0).log_text()


def test_status_gives_the_delay_and_the_next_retry() -> None:
    job = ShardedJob()
    assert job.machine.snapshot()["mirrors"]["slow_network"] is None
    line = _local_mirror_lines(job.move().run(600).machine.snapshot())[-1]
    assert line.endswith("the network added 300% to each step; it is tried again in 77 min")


def test_many_ranks_move_with_one_announcement_and_four_ledger_entries() -> None:
    job = ShardedJob(ranks=100)
    before = len(job.past)
    actions = job.move().past[before:]
    assert (len(of(Announce, actions)), len(of(Persist, actions))) == (1, 4)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"spec": None}, "the job has no --checkpoint-dir"),
        ({"require_protection": True}, "--require-protection is set"),
        ({"redundancy": "mirror"}, "--redundancy mirror is set"),
        ({"max_restarts": 0}, "--max-restarts 0 allows no rollback"),
    ],
)
def test_warning_says_why_mirrors_stay(options: dict, why: str) -> None:
    job = ShardedJob(**options).report(**SLOW).run(100)
    (line,) = [line for line in job.log_text().splitlines() if "mirrors delay" in line]
    assert not job.local
    assert why in line and "--redundancy local" in line


@pytest.mark.parametrize(
    ("host", "network"),
    [(None, ""), (None, "slow_at_first"), ("127.0.0.{}:1", "slow"), ("10.0.0.1:1{}", "slow")],
)
def test_mirrors_stay_unless_a_network_keeps_causing_the_delay(host: str | None, network: str) -> None:
    assert not ShardedJob(host=host).report(**SLOW | {"network": network}).run(100).local


def test_move_waits_for_a_first_checkpoint_that_it_requests() -> None:
    job = ShardedJob(is_saved=False).report(**SLOW).run(1)
    assert of(SaveCheckpoint, job.past)[-1].multiple_of == 1
    assert not job.local
    assert not job.fail_save().local
    job.save(job.step)
    assert job.run(1).local == job.ranks


def test_mirrors_return_while_saves_keep_failing() -> None:
    job = ShardedJob().move()
    assert job.fail_save().fail_save().local == job.ranks
    assert not job.fail_save().local
    assert not job.report(**SLOW).run(100).local
    job.save(job.step)
    assert job.run(1).local == job.ranks


@pytest.mark.parametrize("recovers", [False, True])
def test_delay_during_a_long_save_counts_only_if_it_outlasts_it(recovers: bool) -> None:
    job = ShardedJob().run(1)
    step = job.step
    name = job.begin_save(step)
    job.run(100).report(**SLOW).run(100)
    for rank in job.ranks:
        job.write(name, step, rank)
    job.commit()
    assert not job.run(12).local
    if recovers:
        job.report(step_s=1.0)
    assert bool(job.run(100).local) != recovers


def test_retries_become_rarer_until_the_network_keeps_up() -> None:
    job = ShardedJob().move()
    intervals_s = []
    for _ in range(3):
        intervals_s.append(job.await_retry())
        assert job.report(**SLOW | {"network": "slow_at_first"}).report(step_s=1.0).local == job.ranks
    assert intervals_s[0] > 100 * 12 * 3.0, "twelve delayed steps are below 1% of it"
    assert all(later > 1.9 * earlier for earlier, later in pairwise(intervals_s))
    job.await_retry()
    assert not job.report(step_s=1.0).run(10**6).local
    assert job.move().await_retry() == pytest.approx(intervals_s[0], rel=0.1)


@pytest.mark.parametrize(("failure", "steps"), [("unreachable", 0), ("refused", 20)])
def test_retry_ends_if_the_other_node_does_not_take_the_mirror(failure: str, steps: int) -> None:
    job = ShardedJob().move()
    own = job.assigned
    job.await_retry()
    assert job.report(covered_on=own, failure=failure).run(steps).assigned == own


def test_failed_retry_ends_the_moves_that_wait_for_room() -> None:
    job = ShardedJob().move()
    own = job.assigned
    job.await_retry()
    assert job.report([1, 2], covered_on=own, failure="refused").report([0], **SLOW).assigned == own


def test_move_that_does_not_help_is_undone_for_a_long_time() -> None:
    job = ShardedJob().report(**SLOW)
    assert job.report([0, 1], step_s=3.95).local == job.ranks
    assert not job.report([2], step_s=3.95).local
    assert not job.report(**SLOW).run(3000).local
    assert job.run(3000).local == job.ranks


def test_refused_move_is_given_up_once_no_other_makes_room() -> None:
    job = ShardedJob()
    before = job.assigned
    job.report(**SLOW).report(covered_on=before, failure="refused", reason="it is full")
    assert job.run(10).report([0]).run(10).report([1]).run(10).local == job.ranks
    assert job.run(10).assigned[2] == before[2]
    assert "rank 2 cannot move to their own nodes (it is full)" in job.log_text()
    assert job.report([2], **SLOW).run(100).local == [0, 1]
    assert not job.state.mirrors.uncovered


@pytest.mark.parametrize("clock_s", [1.0, 1e7])
def test_new_controller_keeps_the_decision_and_the_interval(clock_s: float) -> None:
    job = ShardedJob().run(10**5).move()
    members = job.state.members
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
    job.state = job.machine.state
    job.now_s = clock_s
    for node in ("node0", "node1", "node2"):
        workers = tuple(worker.number for worker in members.of_node(node))
        job.send(AgentJoined(node=node, slots=1, peer=f"{node}:1", workers=workers))
    assert 5000 < job.await_retry() < 5500


def test_mirrors_are_local_from_the_start_after_a_rollback() -> None:
    job = ShardedJob().move()
    report_failure(job, 0)
    job.advance_time(10)
    report_plan(job, 0, None)
    job.start_ranks().find(stored(6, world_size=3)).begin()
    assert job.generation.checkpoint
    assert job.local == job.ranks


def test_mirror_that_missed_its_deadlines_stays_local_without_faster_steps() -> None:
    job = ShardedJob().report([0], covered_on={0: ""}, failure="unreachable", **SLOW).report([1], **SLOW)
    assert job.report([0, 1], step_s=4.0).local == [0]


def test_refused_return_tries_another_node_while_saves_fail() -> None:
    job = ShardedJob().move()
    own = job.assigned
    full = job.fail_save().fail_save().fail_save().assigned[0]
    job.report([1, 2]).report([0], covered_on=own, failure="refused")
    assert job.run(20).assigned[0] not in (full, own[0])


@pytest.mark.parametrize("obstacle", ["unsupported", "own node", "other nodes"])
def test_retry_does_not_wait_for_a_mirror_that_cannot_return(obstacle: str) -> None:
    job = ShardedJob().move()
    if obstacle == "other nodes":
        mirrors = job.state.mirrors
        mirrors.put(0, replace(mirrors.by_rank[0], refused_by=("node1", "node2")))
    else:
        job.report([0], covered_on={0: ""}, failure="refused" if obstacle == "own node" else obstacle)
    job.run(6000).report([1, 2], step_s=1.0)
    job.begin_save(job.step)
    assert 1 not in job.run(100).report([1], **SLOW).local, "a save explains a delay, except in a retry"


def test_steps_are_not_compared_across_a_resize() -> None:
    state = ShardedJob().report(**SLOW).state
    state.set_world_size(2)
    assert state.mirrors.locality.local == {0, 1}
    assert not state.mirrors.locality.unproven


def test_mirror_stops_waiting_for_room_when_its_node_shuts_down() -> None:
    job = ShardedJob().move()
    own = job.assigned
    job.await_retry()
    full = job.report([0], covered_on=own, failure="refused").assigned[0]
    job.send(LeaveAnnounced(node=own[0], reason="SIGTERM"))
    assert job.run(4).assigned[0] not in (full, own[0])
