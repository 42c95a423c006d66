"""In observe mode, a node loss is recorded with the intended response and no worker is killed."""

from __future__ import annotations

from keepstep.core.actions import EndJob, KillWorker
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    HeartbeatMissed,
    HeartbeatResumed,
    WorkerExited,
)
from keepstep.exit_codes import EXIT_PEER_LOST
from tests.unit.core.harness import of
from tests.unit.core.job.failures.test_node_failure import answer, report_failure, two_and_a_spare_node


def test_lost_spare_node_is_recorded_once() -> None:
    job = two_and_a_spare_node(observe=True)
    job.send(HeartbeatMissed(node="c", silent_s=1.0))
    answer(job, "silent")
    job.advance_time(2.0)
    [incident] = job.persisted("incident_closed")
    assert (
        incident["would"]["text"] == "would declare node c lost; no rank is affected"
        and not incident["victims"]
    )
    assert incident["resolution"] == "observed" and job.machine.state.lifecycle.over is None


def test_lost_node_is_recorded_with_the_intended_replacements() -> None:
    job = two_and_a_spare_node(observe=True)
    job.send(AgentDisconnected(node="b", reason="reset"))
    job.send(WorkerExited(worker=0, status=EXIT_PEER_LOST))  # its collectives failed
    job.advance_time(1.0)
    [incident] = job.persisted("incident_closed")
    assert (incident["cause"], incident["resolution"]) == ("node", "observed")
    assert [victim["rank"] for victim in incident["victims"]] == [2, 3]
    assert incident["would"]["replacements"] == {"2": 4, "3": 5}
    [end] = of(EndJob, job.past)
    assert end.exit_code == 1 and "node b is lost" in end.reason
    assert not of(KillWorker, job.past) and job.generation.number == 0


def test_silent_node_does_not_end_the_job() -> None:
    job = two_and_a_spare_node(observe=True)
    job.send(HeartbeatMissed(node="b", silent_s=1.0))
    answer(job, "silent")
    job.advance_time(5.0)
    [incident] = job.persisted("incident_closed")
    assert incident["cause"] == "node" and not of(EndJob, job.past)
    job.send(HeartbeatResumed(node="b"))
    report_failure(job, 0)
    job.advance_time(1.0)
    assert "no worker died" in job.persisted("incident_closed")[-1]["reason"], (
        "the node is no longer a suspect"
    )


def test_agent_restart_causes_no_incident() -> None:
    job = two_and_a_spare_node(observe=True)
    workers = tuple(w.number for w in job.machine.state.members.of_node("b"))
    job.send(AgentDisconnected(node="b", reason="reset"))
    answer(job, "refused")
    job.advance_time(5.0)
    job.send(AgentJoined(node="b", slots=2, workers=workers, peer="b:8"))
    job.advance_time(5.0)
    assert not job.persisted("incident") and not of(EndJob, job.past)
