"""The parts of the status display besides the ranks: nodes, spares, protection and incidents."""

from __future__ import annotations

import io
import time
from typing import Any

import pytest

from keepstep.client.views import status as status_view
from keepstep.client.views.console import Console
from keepstep.core.actions import StartWorker
from keepstep.core.events import AgentJoined, Progressed, WorkerIdle
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.status import live_status
from tests.support.work import work_done
from tests.unit.core.harness import Job, of


def status(nodes: int = 2, **changes: Any) -> dict[str, Any]:
    """Return the status that `JobMachine` gives for a job that has just started."""
    job = Job(JobMachine(JobConfig(world_size=2, spares=1, job="j", nodes=nodes, ranks_per_node=2 // nodes)))
    for number in range(nodes):
        job.send(
            AgentJoined(node=f"n{number}", slots=2, labels={"rack": f"r{number}", "node_rank": str(number)})
        )
    for action in of(StartWorker, list(job.past)):
        job.send(WorkerIdle(worker=action.worker, readiness="warm", pid=4000 + action.worker))
    for spare in job.machine.snapshot()["spares"]:
        job.send(WorkerIdle(worker=spare["worker"], readiness="hot"))
    machine = job.machine
    return {**live_status({**machine.snapshot(), **changes}, IncidentIndex(), mode="run", started_s=0.0)}


def render(value: dict[str, Any]) -> str:
    console = Console(width=160, record=True, file=io.StringIO())
    console.print(status_view.status_group(value))
    return console.export_text()


def test_nodes_are_listed_with_labels_ranks_and_spares() -> None:
    shown = status()
    assert [node["node"] for node in shown["nodes"]] == ["n0", "n1"]
    assert sorted(rank for node in shown["nodes"] for rank in node["ranks"]) == [0, 1]
    assert sum(node["spares"] for node in shown["nodes"]) == shown["spares"]["hot"] == 1
    text = render(shown)
    assert "rack=r1" in text and "spares: 1 hot" in text and "starting: " in text
    assert all(str(4000 + worker["worker"]) in text for worker in shown["workers"])


def test_replacement_without_state_does_not_reset_the_step() -> None:
    ranks = [{"worker": n, "rank": n, "node": "a", "slot": n, "step": step} for n, step in enumerate((93, 0))]
    assert status(nodes=1, ranks=ranks)["step"] == 93
    assert status(nodes=1)["step"] == 0


def test_single_healthy_node_has_no_node_table() -> None:
    assert status_view.node_table(status(nodes=1)) is None


def test_snapshot_without_nodes_is_rendered() -> None:
    machine = JobMachine(JobConfig(world_size=1, job="j"))
    old = {name: value for name, value in machine.snapshot().items() if name != "nodes"}
    shown = live_status(old, IncidentIndex(), mode="run", started_s=0.0)
    assert shown["nodes"] == [] and "setup" in render(shown)


def test_no_worker_is_a_spare_before_ranks_are_assigned() -> None:
    job = Job(JobMachine(JobConfig(world_size=2, spares=1, job="j")))
    job.send(AgentJoined(node="a", slots=3))
    shown = live_status(job.machine.snapshot(), IncidentIndex(), mode="run", started_s=0.0)
    text = render(shown)
    assert text.count("starting ") == 3 and "spare" not in text and "2 of 2 workers to reach" in text


def test_protection_off_and_missing_backups_are_shown() -> None:
    overrides = {"on": False, "reason": "a self-check failed", "ranks": [1]}
    text = render(status(protection=overrides, unkept_ranks=[0, 1]))
    assert "protection off for rank 1: a self-check failed" in text and "protection on" not in text
    assert "per-rank state without a backup: ranks 0-1" in text
    assert "but not recovered" in render({**status(), "mode": "observe"})


def test_large_job_lists_only_unusual_rows() -> None:
    shown = status()
    row = shown["workers"][0]
    shown["workers"] = [{**row, "rank": n, "worker": n, "state": "playing", "step": 50} for n in range(2000)]
    shown["workers"][7]["step"] = 3
    shown["workers"][9]["state"] = "dead"
    text = render(shown)
    assert "2000 workers" in text and len(text.splitlines()) < 30


def test_incident_line_shows_age_outcome_and_next_command() -> None:
    incident = {
        "number": 3,
        "state": "closed",
        "time_s": 1000.0,
        "reason": "rank 1: worker 1 was killed by SIGKILL",
        "resolution": "rebuilt",
        "total_s": 0.25,
        "bit_exact": True,
        "steps_recomputed": 1,
        "blame": {"kind": "outsider", "text": "rank 2 had not entered the collective"},
    }
    assert status_view.incident_lines(incident, flags=" --run r", now_s=1190.0) == [
        "incident 3, 3 min ago: rank 1 was killed by SIGKILL",
        "  restored from live copies in 0.25 s: 0 steps lost, 1 recomputed, exact",
        "  rank 2 had not entered the collective",
        "  more: keepstep incidents show 3 --run r",
    ]
    blameless = {**incident, "blame": {"kind": "nobody", "text": "nobody"}}
    assert "  nobody" not in status_view.incident_lines(blameless)
    still = {**incident, "state": "open", "phases_s": {"detect": 0.5, "decide": 0.0}, "blame": None}
    assert status_view.incident_lines(still, now_s=1012.0)[:2] == [
        "incident 3, open for 12 s: rank 1 was killed by SIGKILL",
        "  so far: detect 0.500 s",
    ]


def test_dead_controller_status_explains_effect_and_fix() -> None:
    lost = {
        **status(),
        "state": "lost",
        "exit_code": None,
        "silence": None,
        "again": "cd /w && keepstep controller t.py",
    }
    text = render(lost)
    assert "TRAINING CONTINUES" in text and "\n  cd /w && keepstep controller t.py" in text
    assert "THE OTHER RANKS WAIT" in render({**lost, "ranks_beside": True})
    failover = {"heirs": ["b", "c"], "goes_on_at": None}
    waits = render({**lost, **failover})
    assert waits.index("One of b, c should replace it") < waits.index("cd /w && keepstep controller t.py")
    moved = render({**lost, **failover, "goes_on_at": "http://10.0.0.2:1", "run_dir": "r d"})
    assert (
        "keepstep status --join http://10.0.0.2:1 --token-file 'r d/token'" in moved and "cd /w" not in moved
    )
    alone = render({**lost, "again": None})
    assert "Its workers exited with it" in alone and "CONTINUES" not in alone
    silent = render({**lost, "state": "unreachable", "silence": "the controller at u is not responding"})
    assert "is not responding" in silent and "--join HOST:PORT" in silent and "controller died" not in silent


def test_spares_line_explains_missing_spares() -> None:
    def line(wanted: int, slots_free: int = 0, **spares: int) -> str:
        counts = {"hot": 0, "warm": 0, "starting": 0, **spares}
        status = {"generation": 0, "spares": counts, "spares_wanted": wanted, "slots_free": slots_free}
        [fields] = status_view.summary_lines(status)
        return fields

    assert line(2, hot=1, warm=1) == "spares: 1 hot, 1 warm"
    assert line(2, hot=1, starting=1) == "spares: 1 hot, 1 starting of 2"
    assert line(1, starting=1) == "spares: 1 starting of 1: recovery would have to wait for one to start"
    assert line(1, slots_free=1).endswith("none of 1: recovery would have to wait for one to start")
    assert line(1).endswith("none of 1, and no free slot: add a node with keepstep agent --join")
    assert line(0) == "spares: none"


def test_disconnected_agent_is_shown_with_ranks_and_fix() -> None:
    job = status()
    job["nodes"][1]["state"] = "disconnected"
    text = render(job)
    assert "the agent of n1 is disconnected (ranks 1): restart it with the same command" in text
    assert "n0 is" not in text


def test_waiting_line_shows_cause_and_deadline() -> None:
    fields = {"waiting_for": "a free slot for rank 1", "gives_up_s": 1540}
    assert status_view.waiting_line(fields, 1000.0).endswith(
        "rank 1; in 9 min the job will exit with code 75"
    )
    job = Job(JobMachine(JobConfig(world_size=2, spares=0, spare_timeout_s=600.0)))
    job.now_s = time.monotonic()
    job.send(AgentJoined(node="a", slots=2))
    for worker in (0, 1):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.send(Progressed(worker=0, generation=0, step=5, published=5))
    job.die(0)
    job.advance_time(1.0)
    shown = live_status(job.machine.snapshot(), IncidentIndex(), mode="run", started_s=0.0)
    assert shown["waiting_for"] and abs(shown["gives_up_s"] - time.time() - 600) < 5


def test_migrations_drains_and_backfill_jobs_each_have_a_line() -> None:
    move = {"rank": 2, "target": 7, "stage": "preparing", "waits": "", "reason": "hot"}
    waiting = {"rank": 1, "target": None, "stage": "asked", "waits": "a spare", "reason": "fan"}
    lines = status_view.summary_lines(
        {
            "moves": [move, waiting],
            "draining": {"b": "fan"},
            "fill": [{"stage": "running"}, {"stage": "queued"}, {"stage": "queued"}],
        }
    )
    assert lines == [
        "migrating rank 2 to worker 7: preparing (hot)",
        "migrating rank 1: asked, waiting for a spare (fan)",
        "node b is drained: fan",
        "backfill jobs: 1 running, 2 queued",
    ]


@pytest.mark.slow
def test_status_time_scales_linearly_with_nodes() -> None:
    """The controller builds the status every second, which blocks its event loop."""

    def work(nodes: int) -> int:
        def workers(first: int, count: int) -> list[dict[str, Any]]:
            return [
                {"worker": n, "rank": n, "node": f"node{n // 8}", "slot": n % 8, "step": 1}
                for n in range(first, first + count)
            ]

        ranks, spares = workers(0, 8 * nodes - 8), workers(8 * nodes - 8, 8)
        places = [{"node": f"node{n}", "slots": 8} for n in range(nodes)]
        facts = {"ranks": ranks, "spares": spares, "nodes": places, "world_size": len(ranks)}
        fields = dict.fromkeys(
            ("job", "state", "generation", "published", "restarts", "ledger_lost", "reason")
        )

        def build() -> dict[str, Any]:
            return live_status(
                {**fields, "exit_code": None, **facts}, IncidentIndex(), mode="run", started_s=0.0
            )

        job_status = build()
        assert (
            job_status["nodes"][3]["ranks"] == list(range(24, 32)) and job_status["nodes"][-1]["spares"] == 8
        )
        return work_done(build)

    assert work(256) < 10 * work(32)
