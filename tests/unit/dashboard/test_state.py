"""What the dashboard says about a job's connection, protection and health."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from keepstep.client.job import RemoteJob, RequestFailed
from keepstep.controller.health import HealthMonitor
from keepstep.core.events import SignalSeen
from keepstep.core.policy.rules import Policy
from keepstep.dashboard import follower, protection
from keepstep.dashboard.documents import Documents, health_document
from keepstep.dashboard.follower import JobFollower, JobStatus
from keepstep.dashboard.protection import protection_document
from keepstep.ledger.rundir import Address
from tests.unit.dashboard.runs import recorded_run, running_status

REMOTE = RemoteJob(Address(url="", token="", pid=0, job="j"))
NO_SPARES = {"hot": 0, "warm": 0, "starting": 0}


def judged(replicas: Any = None, **changes: Any) -> dict[str, Any]:
    return protection_document(
        JobStatus(job=REMOTE, status=running_status(**changes), connection="live"), replicas
    )


@pytest.mark.parametrize(
    ("changes", "level", "reason"),
    [
        ({}, "on", ""),
        ({"protection": {"on": False, "reason": "replicas differ", "ranks": []}}, "off", "replicas differ"),
        ({"mode": "observe"}, "off", "observe mode"),
        ({"generation": None, "waiting_for": "2 nodes"}, "unknown", "waiting for 2 nodes"),
        ({"spares": NO_SPARES}, "degraded", "no free slot"),
        ({"spares": NO_SPARES, "spares_wanted": 0}, "degraded", "no spares"),
        ({"unkept_ranks": [1]}, "degraded", "without a backup"),
        ({"mirrors": {"covered": 1, "uncovered_ranks": [1], "reason": ""}}, "degraded", "no mirror covers"),
        ({"nodes": [{"node": "n", "state": "silent", "ranks": [0]}]}, "degraded", "the agent of n is silent"),
        (
            {"protection_mode": "transparent", "verification": {"verified": False, "reason": "no drill yet"}},
            "degraded",
            "no drill yet",
        ),
        (
            {"directory_problems": [{"directory": "run", "nodes": ["n"], "reason": "full"}]},
            "degraded",
            "on n, full",
        ),
        ({"ledger_lost": True}, "degraded", "ledger"),
        ({"exit_code": 1, "reason": "it raised"}, "ended", "it raised"),
    ],
)
def test_protection_names_its_reason(changes: dict[str, Any], level: str, reason: str) -> None:
    document = judged(**changes)
    assert document["level"] == level and len(document["reasons"]) == bool(reason)
    assert reason in "".join(document["reasons"])


def test_state_with_a_single_copy_limits_protection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protection, "replica_line", lambda table: ("no replica", "warning"))
    assert judged({"complete": True})["reasons"] == ["no replica"]
    assert judged({"complete": False})["level"] == "on"


def test_dead_controller_is_never_shown_as_protection(tmp_path: Path) -> None:
    state = Documents(recorded_run(tmp_path, ended=False)).state()
    assert (state["connection"], state["protection"]["level"], state["summary"]) == ("down", "unknown", [])
    assert "died" in state["notices"][0]


def test_remote_job_keeps_its_last_status_while_it_does_not_respond(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([None, running_status(), None, running_status(), running_status(exit_code=0), None])

    def status_of(job: object) -> dict[str, Any]:
        if (answer := next(answers)) is None:
            raise RequestFailed("no answer")
        return answer

    monkeypatch.setattr(follower, "status_of", status_of)
    job = JobFollower(REMOTE)
    with pytest.raises(RequestFailed):
        job.poll()
    seen = [job.poll() for _ in range(5)]
    assert [one.connection for one in seen] == ["live", "down", "live", "live", "ended"]
    assert len(seen[1].status["workers"]) == 2 and seen[1].notices[0] == "no answer"


def test_later_controller_in_the_run_directory_is_followed(tmp_path: Path) -> None:
    job = JobFollower(recorded_run(tmp_path, ended=False))
    assert job.poll().connection == "down"
    later = recorded_run(tmp_path / "controller-2-node1")
    assert job.poll().connection == "ended" and later.root().path == tmp_path


def test_health_marks_the_node_and_only_the_unhealthy_slot() -> None:
    snapshot = {"nodes": [{"node": "n", "slots": 4}], "verdicts": [], "observe": False}
    monitor = HealthMonitor(Policy(), lambda: snapshot, lambda signal: None)
    for slot, severity in enumerate(("info", "warn")):
        monitor.observe(
            SignalSeen(
                node="n",
                source="gpu",
                kind="temperature",
                device=f"gpu{slot}",
                slot=slot,
                severity=severity,
                value=80,
            )
        )
    node = health_document(monitor.report())["nodes"]["n"]
    assert (node["severity"], list(node["slots"])) == ("warn", ["1"])
    assert node["readings"][0]["text"] == "temperature gpu1 80"
