"""Run statistics, attribution of stalls to incidents, downsampling and the HTML report."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.main import run
from keepstep.core.actions import Persist
from keepstep.dashboard.charts import downsample
from keepstep.dashboard.stats import RunStats, Spread
from keepstep.ledger.store import Ledger
from keepstep.tools.report.page import page
from tests.support.run_stats import compute_stats
from tests.support.step_reports import read_reports
from tests.unit.client.test_step_reports import step, write
from tests.unit.tools.test_incident_trace import killed

STATUS = {"state": "finished", "job": "j", "world_size": 2, "started_s": 90.0, "ended_s": 150.0, "step": 20}
STATUS |= {"exit_code": 0}


def incident(number: int, first_s: float, closed_s: float, **more: Any) -> dict[str, Any]:
    """Return an incident whose monotonic clock is 1000 s behind Unix time."""
    return {
        "number": number, "state": "closed", "time_s": first_s + 0.5, "opened_s": first_s + 0.5 - 1000,
        "first_evidence_s": first_s - 1000, "closed_s": closed_s - 1000, "total_s": closed_s - first_s, **more,
    }  # fmt: skip


def trained(folder: Path, slow: dict[int, float], ranks: int = 2, steps: int = 20) -> None:
    """Write one step per second from t=100, or as given in `slow`. Each rank lags the previous by 0.25 s."""
    for rank in range(ranks):
        at_s = 100.0 + 0.25 * rank
        lines = []
        for number in range(steps):
            at_s += 0.0 if number == 0 else slow.get(number, 1.0)
            lines.append(step(number, at_s, loss=number + rank))
        write(folder, rank, *lines)


def test_goodput_excludes_time_beyond_the_median_step(tmp_path: Path) -> None:
    trained(tmp_path, {8: 5.0, 15: 11.0})
    stats = compute_stats(STATUS, [incident(1, 107.5, 112.5, target=8)], read_reports(tmp_path), 0.0)
    assert stats.median_step_s == 1.0 and stats.startup_s == 10.0 and stats.span_s == 17 + 5 + 11 + 0.25
    assert [(one.step, one.lost_s, one.incidents) for one in stats.stalls] == [(8, 4.0, (1,)), (15, 10.0, ())]
    assert (stats.lost_to_incidents_s, stats.lost_otherwise_s) == (4.0, 10.0)
    assert stats.goodput == pytest.approx(19.25 / 33.25)
    assert stats.losses[3] == Spread(low=3.0, mean=3.5, high=4.0) and stats.step_of(1) == 8


def test_training_before_a_restart_from_scratch_is_lost(tmp_path: Path) -> None:
    for rank in (0, 1):
        write(tmp_path, rank, *(step(number, 100.0 + number) for number in range(10)))
        write(tmp_path, rank, *(step(number, 130.0 + number, generation=1) for number in range(20)))
    stats = compute_stats(STATUS, [incident(1, 109.5, 130.5, target=None)], read_reports(tmp_path), 0.0)
    assert stats.step_of(1) == 0 and stats.lost_to_incidents_s == 29.0 and stats.span_s == 49.0


def test_goodput_without_reports_comes_from_the_ledger() -> None:
    incidents = [incident(1, 100, 106), incident(2, 104, 110), incident(3, 120, 130, resolution="moved")]
    stats = compute_stats(STATUS, incidents, read_reports(Path("nowhere")), 0.0)
    assert stats.goodput == pytest.approx(50 / 60), "overlaps count once, and a migration costs nothing"
    assert "The script reported no steps" in page(stats)


def test_downsampling_preserves_peaks() -> None:
    values = {
        number: Spread(low=1.0, mean=1.0, high=99.0 if number == 777 else 1.0) for number in range(10_000)
    }
    points, width = downsample(values)
    assert len(points) == 770 and width == 13 and max(point.high for _, point in points) == 99.0


def test_non_finite_losses_do_not_break_the_page(tmp_path: Path) -> None:
    write(
        tmp_path,
        0,
        *(step(n, 100.0 + n, loss=x) for n, x in enumerate([3.0, float("nan"), float("inf"), 3.0])),
    )
    stats = compute_stats(STATUS, [], read_reports(tmp_path), 0.0)
    text = page(stats)
    assert stats.non_finite_steps == 2 and "2 steps had a non-finite loss" in text
    assert "The reports of rank 1 are missing" in text and not re.search(r"\bnan\b|\binf\b", text)
    for empty in (
        RunStats(status={}, incidents=[]),
        compute_stats(STATUS, [], read_reports(Path("nowhere")), 0.0),
    ):
        assert "<h1>" in page(empty)


def run_with_a_kill(folder: Path) -> None:
    """Write a run directory with a real `JobMachine` ledger and step reports around its incident."""
    with Ledger(folder / "ledger.sqlite") as ledger:
        for action in killed().past:
            if isinstance(action, Persist):
                ledger.append(action.kind, action.body)
        opened_s = next(entry.time_s for entry in ledger.entries() if entry.kind == "incident")
    for rank in range(3):
        lines = [
            step(n, opened_s + 0.1 * (n - 7) + (0.5 if n >= 7 else 0.0), loss=9 / (n + 1) + rank)
            for n in range(40)
        ]
        write(folder, rank, *lines)


def test_command_writes_self_contained_page(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_with_a_kill(tmp_path)
    out = tmp_path / "run.html"
    assert run(["report", str(tmp_path), "--html", str(out)]) == 0
    text = out.read_text()
    assert not re.search(r"https?://|<script|<link|<img|url\(", text)
    assert re.search(r"goodput</\w+>\s*<\w+[^>]*>\d+\.\d%", text) and "Stalls <small>" in text
    assert 'href="#incident-1"' in text and 'id="incident-1"' in text and "killed by SIGKILL" in text
    for arguments in ([str(tmp_path), "--html"], ["--html", "--run", str(tmp_path)]):
        (tmp_path / "report.html").unlink(missing_ok=True)
        assert run(["report", *arguments]) == 0 and (tmp_path / "report.html").read_text() == text
    capsys.readouterr()
    assert run(["report", str(tmp_path)]) == 0
    assert re.search(r"goodput +\d+\.\d%", capsys.readouterr().out)
    assert run(["report", str(tmp_path), "--reports", str(tmp_path / "no")]) == 2
    assert "not a run directory" in capsys.readouterr().err


def test_job_name_and_reason_are_html_escaped(tmp_path: Path) -> None:
    trained(tmp_path, {})
    hostile = incident(1, 107.5, 108.0, target=8, reason="<script>alert(1)</script>")
    text = page(compute_stats({**STATUS, "job": "<b>"}, [hostile], read_reports(tmp_path), 0.0))
    assert (
        "<script" not in text
        and "<b>&" not in text
        and "&lt;script&gt;" in text
        and json.dumps(hostile) not in text
    )
