"""The job's overhead, and the advice about it."""

import pytest

from keepstep.client.views.status import overhead_lines
from keepstep.controller.overhead import JobOverhead
from keepstep.core.events import AgentJoined
from keepstep.core.overhead import OverheadTimed
from keepstep.dashboard.figures import headline, notes
from keepstep.dashboard.stats import RunStats
from keepstep.ledger.signing import HeadRecorder
from keepstep.ledger.store import LedgerReader
from tests.unit.controller.scripted import END, ScriptedMachine, agent, run_scenario


def job_after(reports, mode="transparent"):
    """Return the status key and the log after (node, report) pairs."""
    log = []
    job = JobOverhead(lambda: mode, lambda text, level: log.append(text))
    for node, timed in reports:
        job.add(node, timed)
    return job.body(), log


def ten_seconds(node="a", steps=10, **times_s):
    return [(node, OverheadTimed(steps=steps, steps_s=10.0, **times_s))]


def test_costliest_node_and_all_drills_count():
    cheap = [report for node in range(250) for report in ten_seconds(str(node), snapshot_s=0.1, drill_s=4e-4)]
    body, log = job_after(4 * (cheap + ten_seconds(snapshot_s=0.2, mirror_s=0.05)))
    assert overhead_lines(body) == [
        "overhead: 3.6%, a step takes 1.00 s instead of about 965.0 ms (snapshots 2.1%, drills 1.0%, mirrors 0.5%)"
    ]
    assert not log


def test_every_view_compares_with_the_step_without_keepstep():
    slowed = OverheadTimed(steps=10, steps_s=42.0, mirror_s=31.0, snapshot_s=1.0)
    body, (advice,) = job_after(3 * [("a", slowed)])
    assert advice.startswith("Keepstep adds 320% to the step time")
    assert body["added"] == pytest.approx(3.2)
    assert body["added_by_cause"]["mirror"] == pytest.approx(3.1)
    assert body["share"] == pytest.approx(3.2 / 4.2)
    of_earlier_release = {key: body[key] for key in ("share", "by_cause", "step_s", "advice")}
    for overhead in (body, of_earlier_release):
        assert overhead_lines(overhead)[0] == (
            "overhead: 320%, a step takes 4.20 s instead of about 1.00 s (mirrors 310%, snapshots 10.0%)"
        )
        assert headline(RunStats(status={"overhead": overhead}, incidents=[]))[-1][1] == "320%"


def test_node_that_has_left_stops_counting():
    body, _ = job_after(ten_seconds("left", snapshot_s=1.0) + 10 * ten_seconds(snapshot_s=0.1))
    assert body["share"] == pytest.approx(0.019)


@pytest.mark.parametrize(
    ("mode", "reports", "remedy"),
    [
        ("transparent", 9 * ten_seconds(snapshot_s=0.6), "No action is needed"),
        ("model-aware", 9 * ten_seconds(snapshot_s=0.6), "register less"),
        ("model-aware", 9 * ten_seconds(snapshot_s=0.2, mirror_s=0.4), "--redundancy off"),
        ("transparent", 400 * ten_seconds(drill_s=0.6), "--drill-interval"),
        ("transparent", 9 * ten_seconds(snapshot_s=0.2, collective_s=0.4), "grows with their number"),
    ],
)
def test_advice_is_logged_once_and_stays_in_view(mode, reports, remedy):
    body, (line,) = job_after(reports, mode)
    assert "adds 6.4%" in line and remedy in line
    assert not any(change in line.lower() for change in ("accumulate", "batches", "hsdp"))
    assert overhead_lines(body)[1:] == [line]
    stats = RunStats(status={"overhead": body}, incidents=[])
    assert headline(stats)[-1][:2] == ("overhead", "6.4%") and f"{line}." in notes(stats)


@pytest.mark.parametrize(
    "reports",
    [
        pytest.param(9 * ten_seconds(steps=60, snapshot_s=3.0), id="short steps"),
        pytest.param(ten_seconds(snapshot_s=8.0) + 9 * ten_seconds(snapshot_s=0.1), id="costly start"),
        pytest.param(9 * ten_seconds(snapshot_s=0.1, drill_s=2.0), id="first drills"),
    ],
)
def test_high_share_without_advice(reports):
    body, log = job_after(reports)
    assert body["share"] > 0.05 and body["advice"] is None and not log


def test_new_main_cause_changes_the_advice_without_another_log_line():
    body, log = job_after(4 * ten_seconds(snapshot_s=0.6) + 4 * ten_seconds(mirror_s=3.0))
    assert len(log) == 1 and "for mirrors" in body["advice"]


def test_hourly_ledger_entry_holds_the_overhead(tmp_path):
    async def scenario(job, running):
        job.controller.overhead.add("a", OverheadTimed(steps=10, steps_s=42.0, mirror_s=32.0))
        job.controller.note(HeadRecorder(job.ledger, None, None, None).body())
        job.controller.note({"about": "other"})
        async with agent(job):
            pass

    run_scenario(tmp_path, ScriptedMachine({AgentJoined: END}), scenario)
    with LedgerReader(tmp_path / "ledger.sqlite") as reader:
        [note] = [entry.value() for entry in reader.entries() if "overhead" in entry.value()]
    assert note["about"] == "head"
    assert note["overhead"]["added"] == pytest.approx(3.2)


def test_damaged_counters_are_left_out():
    assert job_after([("a", OverheadTimed(steps=1)), *ten_seconds(mirror_s=-1.0)]) == (None, [])
