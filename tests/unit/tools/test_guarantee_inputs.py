"""`keepstep guarantee` on lost jobs, hostile text, odd files and large ledgers."""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.main import run
from keepstep.client.ledgers import read_all, size_bytes
from keepstep.ledger import files
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger
from tests.unit.core.accounting.generated import DAY_S, FAULTS, START_S, Generated
from tests.unit.tools.test_guarantee import guarantee

Capture = pytest.CaptureFixture[str]
SIGNED = ("--by", "ops", "--because", "RMA 17")


def saved(job: Generated, place: Path, shift_s: float = 0.0) -> Path:
    place.mkdir(parents=True)
    times = (int((line[1] + shift_s) * 1e9) for line in job.lines)
    with Ledger(place / "ledger.sqlite", clock_ns=lambda: next(times)) as ledger:
        ledger.append_all((kind, body) for _, _, kind, body in job.lines)
    return place


def two_recoveries(now_s: float = START_S) -> Generated:
    job = Generated(now_s=now_s)
    job.death()
    job.death()
    return job


def headline(capsys: Capture, *arguments: object) -> str:
    return guarantee(capsys, "report", *arguments).splitlines()[2].strip("*")


def test_job_without_an_end_is_provisional_and_counts_once_its_controller_is_gone(
    tmp_path: Path, capsys: Capture
) -> None:
    place = saved(two_recoveries(time.time() - 600), tmp_path / "runs" / "live")
    shutil.copytree(place, tmp_path / "runs" / "a copy")
    RunDirectory(place).publish_address("http://127.0.0.1:1", "job", "token")
    for rate, running in (("100%: 2 of 2", 1), ("66.66%: 2 of 3", 0)):
        line = headline(capsys, place.parent)
        assert line.startswith(rate) and line.endswith("Provisional: 1 job has no end.")
        assert line in guarantee(capsys, "report", place.parent, "--html")
        found = json.loads(guarantee(capsys, "report", place.parent, "--json"))
        assert found["provisional"] and found["years"][-1]["provisional"]
        assert (found["jobs"]["running"], found["jobs"]["lost"]) == (running, 1 - running)
        RunDirectory(place).withdraw_address()
    shutil.copy(place / "ledger.sqlite", tmp_path / "exported.sqlite")
    line = headline(capsys, tmp_path / "exported.sqlite")
    assert line.startswith("100%") and "Provisional" in line


def test_neither_a_period_nor_a_correction_takes_a_loss_out_of_its_year(
    tmp_path: Path, capsys: Capture
) -> None:
    place = saved(two_recoveries(START_S + 365.5 * DAY_S), tmp_path / "run")
    year = (place, "--contract-start", "2024-01-01")
    missed = (
        "66.66%: 2 of 3 failures cost no progress (target 90%, missed in 1 contract year: credit is due)."
    )
    assert headline(capsys, *year) == headline(capsys, *year, "--to", "2025-01-01") == missed
    assert headline(capsys, *year, "--to", "2024-12-31T12:00:06") == (
        f"100%: 2 of 2 failures cost no progress in this period. Over the whole of 1 contract year, {missed}"
    )
    guarantee(capsys, "correct", place, 1, "--cause", "hardware", *SIGNED)
    assert headline(capsys, *year) == missed


def test_failure_dated_in_the_future_counts(tmp_path: Path, capsys: Capture) -> None:
    place = saved(two_recoveries(time.time() + 600), tmp_path / "run")
    assert json.loads(guarantee(capsys, "report", place, "--json"))["total"]["failures"] == 3


def test_repeated_ledgers_count_once_and_redated_ones_are_named(tmp_path: Path, capsys: Capture) -> None:
    place = saved(two_recoveries(), tmp_path / "run")
    (tmp_path / "link").symlink_to(place)
    assert "2 of 3" in headline(capsys, place, place, place / "ledger.sqlite", tmp_path / "link")
    redated = saved(two_recoveries(), tmp_path / "redated", shift_s=DAY_S)
    assert "Ledger 2 has the same incidents as ledger 1" in guarantee(capsys, "report", place, redated)


def test_ledger_before_a_failover_leads_to_its_successor(tmp_path: Path, capsys: Capture) -> None:
    job = two_recoveries()
    place = saved(job, tmp_path / "run")
    job.death()
    job.end()
    saved(job, place / "controller-2-node1")
    assert "3 of 3" in headline(capsys, place / "ledger.sqlite")
    guarantee(capsys, "correct", place, 3, "--not-resolved", *SIGNED)
    assert "2 of 3" in headline(capsys, place)


@pytest.mark.parametrize("option", ["--by", "--because"])
@pytest.mark.parametrize("text", ["", "  ", "\u200b", "a\nb", "a\x1b[2J", "a\u202eb"])
def test_correction_needs_an_author_and_a_reason(
    option: str, text: str, tmp_path: Path, capsys: Capture
) -> None:
    place = saved(two_recoveries(), tmp_path / "run")
    error = guarantee(capsys, "correct", place, 1, "--not-resolved", *SIGNED, option, text, code=2)
    assert f"{option} must" in error and error.count("\n") == 1
    assert "6 entries" in guarantee(capsys, "verify", place)


def test_correction_says_that_a_requested_migration_still_does_not_count(
    tmp_path: Path, capsys: Capture
) -> None:
    job = Generated()
    job.move("root", "by hand")
    place = saved(job, tmp_path / "run")
    said = guarantee(
        capsys, "correct", place, 1, "--cause", "unknown", "--by", "李\u3000明", "--because", "x"
    )
    assert "still does not count as a failure (a requested migration or drain)" in said
    assert headline(capsys, place).startswith("0%: 0 of 1")


def test_users_text_and_unchecked_corrections_are_shown_as_text(tmp_path: Path, capsys: Capture) -> None:
    text = "<b>H</b> [l](x.html) <!-- *a* |\x1b[31m\n# b"
    job = Generated()
    job.write("job", {"job": text, "world_size": 4})
    job.move("the policy", job.decide({**FAULTS[0], "detail": text}))
    job.write("note", {"about": "correction", "incident": 1, "cause": "host", "by": "", "reason": text})
    place = saved(job, tmp_path / "<b>\x1b[1m")
    verified = guarantee(capsys, "verify", place)
    assert "hash chain verified" in verified and "\x1b" not in verified
    markdown, page = guarantee(capsys, "report", place), guarantee(capsys, "report", place, "--html")
    assert not any(active in markdown for active in ("<", "[l](", "*a*", "\x1b", "\n# b"))
    assert r"&lt;b&gt;H&lt;/b&gt; \[l\](x.html)" in markdown
    assert not any(active in page for active in ("<b>", "<!--", "\x1b"))
    assert json.loads(guarantee(capsys, "report", place, "--json"))["ledgers"][0]["job"] == text


@pytest.mark.parametrize(("target", "credit"), [("0.9", "0.25"), ("90", "25"), ("90%", "25 %")])
def test_terms_are_read_by_the_common_percentage_rule(
    target: str, credit: str, tmp_path: Path, capsys: Capture
) -> None:
    place = saved(two_recoveries(), tmp_path / "run")
    text = guarantee(capsys, "report", place, "--target", target, "--credit", credit)
    assert "(target 90%, missed" in text
    assert (
        "The target (90%) and the credit (25%) are terms that a provider and its customer configure" in text
    )


def test_dates_may_be_far_away_or_spelled_out_but_not_ambiguous(tmp_path: Path, capsys: Capture) -> None:
    place = saved(two_recoveries(), tmp_path / "run")
    assert "2 of 3" in headline(capsys, place, "--from", "1 Jan 2024", "--to", "9999-12-31")
    assert "No contract year has begun" in headline(capsys, place, "--contract-start", "9999-12-31")
    assert "ambiguous" in guarantee(capsys, "report", place, "--from", "01/02/2024", code=2)


@pytest.mark.slow
def test_unreadable_input_is_refused_in_one_line(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = Generated()
    job.write("incident", {"reason": "x" * (1 << 20)})
    place = saved(job, tmp_path / "run")
    assert "entry 3 is not in a form that Keepstep writes" in guarantee(capsys, "report", place, code=1)
    monkeypatch.setattr(files, "MAX_ENTRY_BYTES", 1 << 20)
    for command in (["report"], ["verify"], ["correct", "--not-resolved", *SIGNED]):
        number = [1] if command[0] == "correct" else []
        assert "above the limit of 1 MiB" in guarantee(capsys, *command, place, *number, code=2)


def test_endless_public_key_is_refused(tmp_path: Path, capsys: Capture) -> None:
    pytest.importorskip("cryptography", reason="pip install cryptography")
    place = saved(Generated(), tmp_path / "run")
    assert guarantee(capsys, "verify", place, "--public-key", "/dev/zero", code=2).count("\n") == 1


# ---- growth ---------------------------------------------------------------------------------------


def many_incidents(place: Path, size: int) -> None:
    job = Generated()
    for _ in range(size):
        reasons = [job.decide(FAULTS[0]) for _ in range(3)]
        job.move("the policy", reasons[0])
        job.death()
    saved(job, place / "run")


def many_corrections(place: Path, size: int) -> None:
    job = two_recoveries()
    for _ in range(20 * size):
        job.write("note", {"about": "correction", "incident": 1, "cause": "host", "by": "a", "reason": "b"})
    saved(job, place / "run")


def many_jobs(place: Path, size: int) -> None:
    for number in range(size):
        saved(two_recoveries(START_S + number), place / str(number))


def lines_executed(*arguments: str) -> int:
    executed = 0

    def trace(*_: Any) -> Any:
        nonlocal executed
        executed += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        assert run(list(arguments)) == 0
    finally:
        sys.settrace(previous)
    return executed


@pytest.mark.slow
@pytest.mark.parametrize(("write", "size"), [(many_incidents, 20), (many_corrections, 10), (many_jobs, 3)])
def test_report_does_linear_work(write: Callable[[Path, int], None], size: int, tmp_path: Path) -> None:
    work = []
    for number, scale in enumerate((1, 1, 2, 11)):  # the first run only imports
        write(tmp_path / str(number), scale * size)
        work.append(lines_executed("guarantee", "report", str(tmp_path / str(number))))
    _, base, one_more, ten_more = work
    assert ten_more - base <= 11 * (one_more - base)


def test_progress_adds_up_to_the_size_of_the_ledgers(tmp_path: Path) -> None:
    many_jobs(tmp_path, 2)
    paths, steps = sorted(tmp_path.glob("*/ledger.sqlite")), list[int]()
    read_all(paths, START_S, steps.append)
    assert len(steps) > len(paths) and sum(steps) == sum(map(size_bytes, paths))


@pytest.mark.parametrize("form", ["--md", "--html", "--json"])
def test_report_shows_how_an_ambiguous_credit_was_read(form: str, tmp_path: Path, capsys: Capture) -> None:
    place = saved(two_recoveries(), tmp_path / "run")
    for credit, is_shown in (("0.5", True), ("50%", False)):
        assert run(["guarantee", "report", str(place), form, "--credit", credit]) == 0
        assert ("is read as 50%" in capsys.readouterr().out) == is_shown
