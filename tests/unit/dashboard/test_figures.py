"""The charts and incident cards that the dashboard and the HTML report share."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from keepstep.dashboard.charts import charts, goodput_by_step
from keepstep.dashboard.figures import MAX_INCIDENTS, figures
from keepstep.dashboard.stats import RunStats, Stall
from tests.support.run_stats import compute_stats
from tests.support.step_reports import read_reports
from tests.unit.dashboard.runs import running_status
from tests.unit.tools.test_report import STATUS, incident, trained


def test_goodput_curve_drops_at_an_incident_and_ends_at_the_headline(tmp_path: Path) -> None:
    trained(tmp_path, {8: 5.0})
    stats = compute_stats(STATUS, [incident(1, 107.5, 112.5, target=8)], read_reports(tmp_path), 0.0)
    curve = goodput_by_step(stats)
    assert curve[7] == 100 and curve[8] == min(curve.values()) and curve[8] < curve[9]
    assert curve[19] / 100 == pytest.approx(stats.goodput)
    assert [(chart.title, [mark.first for mark in chart.marks]) for chart in charts(stats)] == [
        ("Loss", [1]),
        ("Step time", [1]),
        ("Goodput", [1]),
    ]


def test_incident_in_the_last_merged_point_stays_inside_the_chart() -> None:
    stats = RunStats(
        status=STATUS,
        incidents=[incident(1, 107.5, 112.5)],
        step_times_s={0: 1.0, 10: 1.0, 20: 1.0},
        stalls=[Stall(step=29, at_s=107.5, lasted_s=11.0, lost_s=10.0, incidents=(1,))],
        span_s=40.0,
        lost_to_incidents_s=10.0,
        steps_per_point=10,
    )
    assert goodput_by_step(stats) == {0: 100, 10: 100, 20: 75}
    for chart in charts(stats):
        assert chart.marks[0].at == 100 and "10 steps per point" in chart.note


def test_first_steps_have_whole_ticks_and_goodput_ends_at_100() -> None:
    times, goodput = charts(RunStats(status=STATUS, incidents=[], step_times_s={1: 1.0, 2: 1.0}, span_s=2.0))
    assert [tick.text for tick in times.x_ticks] == ["1", "2"] and goodput.y_ticks[-1].text == "100"


def test_a_job_in_setup_has_no_goodput_and_gets_no_advice(tmp_path: Path) -> None:
    status = running_status(state="setup", step=0, protection_mode="transparent")
    document = figures(compute_stats(status, [], read_reports(tmp_path), 102.0))
    assert document["headline"][0] == ("goodput", "-", "training has not begun")
    assert document["shares"] == document["notes"] == []


def test_an_open_incident_lowers_goodput_while_it_lasts(tmp_path: Path) -> None:
    trained(tmp_path, {})
    open_one = incident(1, 119.5, 0.0) | {"state": "open", "closed_s": None}
    stats = compute_stats(running_status(state="recovering"), [open_one], read_reports(tmp_path), 140.0)
    assert stats.goodput == pytest.approx(0.5, abs=0.05)
    assert figures(stats)["headline"][2][2].endswith(" s so far")


def test_document_is_json_with_the_newest_incidents_first() -> None:
    incidents = [incident(number, 100.0, 101.0) for number in range(1, MAX_INCIDENTS + 3)]
    document = json.loads(json.dumps(figures(RunStats(status=STATUS, incidents=incidents)), allow_nan=False))
    assert [card["number"] for card in document["incidents"]] == [*range(MAX_INCIDENTS + 2, 2, -1)]
