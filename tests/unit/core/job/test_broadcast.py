"""The newest generation is resent to a joining agent, and to all agents when the nodes change."""

from __future__ import annotations

from keepstep.core.actions import Announce, AnnounceTo, KillWorker, Persist
from keepstep.core.events import AgentJoined, AgentLost, Progressed, WorkerIdle
from keepstep.core.job.machine import JobMachine
from tests.unit.core.harness import Job, of, started
from tests.unit.core.job.failures.test_node_failure import cluster, two_and_a_spare_node


def test_lost_backup_node_is_replaced_immediately() -> None:
    job = two_and_a_spare_node()
    kept = of(Announce, job.past)[-1].keepers
    assert "c" in kept.values(), "nodes with spares come first"
    sent = of(Announce, job.send(AgentLost(node="c", reason="gone")))
    assert [announce.generation.number for announce in sent] == [0]
    assert sent[0].keepers == {"a": "b", "b": "a"} and "c" not in sent[0].peers
    assert not of(Announce, job.advance_time(60.0)), "announced only once"


def test_lost_backup_node_is_replaced_while_its_ranks_wait_for_a_spare() -> None:
    job = cluster({"a": 1, "b": 1, "c": 1}, world_size=3, shards="xxx")
    backup = of(Announce, job.past)[-1].keepers["a"]
    job.send(AgentLost(node=backup, reason="gone"))
    sent = of(Announce, job.advance_time(1.0))
    assert sent[-1].generation.number == 0 and sent[-1].keepers["a"] not in ("a", backup)


def test_rejoining_a_restarted_controller_costs_one_message_per_agent() -> None:
    job = cluster({f"n{number}": 1 for number in range(200)}, world_size=190)
    kept = of(Announce, job.past)[-1].keepers
    later = Job(JobMachine.resume(job.machine.config, of(Persist, job.past)))
    messages = 0
    for connected, worker in enumerate(job.machine.state.members.alive(), start=1):
        number = worker.number
        sent = later.send(AgentJoined(node=worker.node, slots=1, workers=(number,), peer=f"{worker.node}:7"))
        messages += len(of(AnnounceTo, sent)) + connected * len(of(Announce, sent))
    later.advance_time(10.0)
    assert messages == 200 and len(of(Announce, later.past)) == 1
    known = of(Announce, later.past)[0]
    assert known.keepers.keys() == kept.keys(), "nodes that have yet to rejoin get backup nodes too"


def test_announcements_for_new_nodes_are_batched() -> None:
    job = two_and_a_spare_node()
    job.advance_time(1.0)
    first = job.send(AgentJoined(node="d", slots=1, peer="d:7"))
    assert len(of(Announce, first)) == 1
    for name in "efgh":
        [sent] = of(AnnounceTo, job.send(AgentJoined(node=name, slots=1, peer=f"{name}:7")))
        assert sent.node == name and name in sent.announce.peers, "a joining agent is updated immediately"
    [together] = of(Announce, job.advance_time(0.2))
    assert together.peers.keys() == set("abcdefgh")


def test_node_that_joins_after_a_full_restart_is_told_of_it() -> None:
    job = started()
    job.die(1)  # during setup, so all ranks restart
    for order in of(KillWorker, job.advance_time(0.02)):
        job.die(order.worker)
    for worker in range(4, 8):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.resume_all(step=1)
    job.send(Progressed(worker=job.generation.ranks[0], generation=1, step=5, published=5))
    job.die(job.generation.ranks[0])
    job.advance_time(1.0)
    job.send(AgentJoined(node="late", slots=1, peer="10.0.0.9:1"))
    job.advance_time(60.0)
    sent = of(Announce, job.past)[-1]
    assert "late" in sent.peers and (sent.generation.number, sent.fresh_since) == (2, 1)
