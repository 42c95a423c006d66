"""A node without ranks is judged by its own signs, and counts in the status only while it responds."""

import pytest

from keepstep.core.actions import Announce, KillWorker, StartWorker
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    AgentLost,
    BackupMissed,
    DrainRequested,
    HeartbeatMissed,
    HeartbeatResumed,
    Progressed,
)
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.status import live_status
from tests.unit.core.cluster import answer, cluster
from tests.unit.core.harness import of


def with_spare_node():
    job = cluster({"a": 1, "b": 1, "c": 1}, world_size=2, shards="xx")
    job.machine.state.spare_pool.links.good.add("c")
    return job


def train(job, seconds, each_second=lambda: None):
    for _ in range(seconds):
        step = job.machine.state.progress.published + 1
        job.send(Progressed(worker=0, generation=0, step=step, published=step))
        each_second()
        job.advance_time(1.0)


def status(job):
    return live_status(job.machine.snapshot(), IncidentIndex(), mode="run", started_s=0.0)


def link_of(job, node):
    return job.machine.state.nodes[node].link


def test_disconnected_spare_node_is_lost_although_steps_are_published():
    job = with_spare_node()
    job.send(AgentDisconnected(node="c", reason="reset"))
    train(job, 28, lambda: answer(job, "refused"))
    assert link_of(job, "c") == "disconnected"
    train(job, 3, lambda: answer(job, "refused"))
    assert link_of(job, "c") == "lost"
    assert job.machine.state.incident_count == 0


def test_unreachable_spare_node_gets_a_few_seconds_to_return():
    job = with_spare_node()

    def stay_silent():
        job.send(HeartbeatMissed(node="c", silent_s=1.0))
        answer(job, "silent")

    train(job, 1, stay_silent)
    assert link_of(job, "c") == "silent"
    train(job, 3, stay_silent)
    assert link_of(job, "c") == "lost"


def test_frozen_spare_node_is_lost_although_its_kernel_answers():
    job = with_spare_node()

    def stay_silent():
        job.send(HeartbeatMissed(node="c", silent_s=1.0))
        answer(job, "reached")

    train(job, 25, stay_silent)
    assert link_of(job, "c") == "silent"
    train(job, 7, stay_silent)
    assert link_of(job, "c") == "lost"


@pytest.mark.parametrize(
    "event",
    [
        AgentDisconnected(node="c", reason="reset"),
        HeartbeatMissed(node="c", silent_s=1.0),
        DrainRequested(node="c"),
    ],
    ids=["disconnected", "silent", "drained"],
)
def test_spare_that_cannot_take_over_is_not_counted(event):
    job = with_spare_node()
    assert status(job)["spares"]["hot"] == 1
    job.send(event)
    now = status(job)
    assert now["spares"] == {"hot": 0, "warm": 0, "starting": 0}
    assert [row["state"] for row in now["workers"] if row["rank"] is None] == ["unavailable"]
    assert [node["spares"] for node in now["nodes"]] == [0, 0, 0]


def test_spare_counts_again_when_its_node_responds():
    job = with_spare_node()
    job.send(HeartbeatMissed(node="c", silent_s=1.0))
    job.send(HeartbeatResumed(node="c"))
    assert status(job)["spares"]["hot"] == 1


def test_spare_of_a_drained_node_is_replaced_on_another():
    job = with_spare_node()
    job.send(AgentJoined(node="d", slots=1, peer="d:7"))
    job.advance_time(1.0)
    job.send(DrainRequested(node="c"))
    actions = job.advance_time(1.0)
    assert [kill.worker for kill in of(KillWorker, actions)] == [2]
    assert [start.node for start in of(StartWorker, actions)] == ["d"]
    job.die(2)
    assert status(job)["slots_free"] == 0


def test_node_that_dies_while_its_spares_start_does_not_stop_later_spares():
    job = cluster({"a": 2, "b": 2, "c": 4}, world_size=4, shards="xxxx")
    job.send(AgentLost(node="c", reason="gone"))
    for name in "de":
        job.send(AgentJoined(node=name, slots=4, peer=f"{name}:7"))
    assert {start.node for start in of(StartWorker, job.advance_time(1.0))} == {"d"}
    job.send(AgentLost(node="d", reason="gone"))
    assert {start.node for start in of(StartWorker, job.advance_time(1.0))} == {"e"}


def test_new_node_gets_spares_after_they_kept_dying_on_another():
    job = with_spare_node()
    for worker in range(2, 6):
        job.die(worker, status=1)
        job.advance_time(1.0)
    assert "died while starting: trying again in 15 s" in job.log_text()
    job.send(AgentLost(node="c", reason="gone"))
    job.send(AgentJoined(node="d", slots=1, peer="d:7"))
    assert [start.node for start in of(StartWorker, job.advance_time(1.0))] == ["d"]


def test_rank_has_no_backup_while_none_of_its_backup_nodes_responds():
    job = with_spare_node()
    job.send(HeartbeatMissed(node="c", silent_s=1.0))
    assert status(job)["unkept_ranks"] == []
    job.send(HeartbeatMissed(node="b", silent_s=1.0))
    assert status(job)["unkept_ranks"] == [0]


def test_backup_node_that_does_not_respond_is_replaced_before_it_is_lost():
    job = cluster(dict.fromkeys("abcde", 1), world_size=2, shards="xx")
    before = of(Announce, job.past)[-1]
    idle_backups = {before.keepers["a"], before.second_keepers["a"]} - {"b"}
    for node in idle_backups:
        job.send(AgentDisconnected(node=node, reason="reset"))
    job.send(BackupMissed(worker=0, reason="refused"))
    job.advance_time(0.5)
    after = of(Announce, job.past)[-1]
    assert idle_backups and idle_backups.isdisjoint({after.keepers["a"], after.second_keepers["a"]})
