"""`keepstep guarantee` on real ledger files: reports, verification, corrections and signatures."""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.main import run
from keepstep.controller import verify_ledger
from keepstep.core.actions import Persist
from keepstep.ledger.signing import HeadRecorder, Signer
from keepstep.ledger.store import Ledger, LedgerReader
from keepstep.tools.guarantee.view import percent
from tests.support.disks import tiny_disk
from tests.support.waiting import wait_until_async
from tests.unit.core.accounting.test_guarantee import (
    killed_and_rebuilt,
    rolled_back,
    same_failure,
    script_failed,
)
from tests.unit.core.harness import Job, training
from tests.unit.ledger.test_store import tamper


def write_ledger(job: Job, place: Path, **options: Any) -> Path:
    """Write a job's ledger entries to a new run directory and return it."""
    place.mkdir(parents=True)
    with Ledger(place / "ledger.sqlite", **options) as ledger:
        for action in job.past:
            if isinstance(action, Persist):
                ledger.append(action.kind, action.body)
    return place


def every(seconds: int, since: str = "2026-03-01") -> dict[str, Any]:
    """Return `Ledger` options with a clock that advances by `seconds` per entry."""
    times = itertools.count(int(datetime.fromisoformat(since).replace(tzinfo=UTC).timestamp()), seconds)
    return {"clock_ns": lambda: next(times) * 10**9}


def ended(place: Path) -> Path:
    """Append a clean end, one hour after the default start time."""
    with Ledger(place / "ledger.sqlite", **every(60, "2026-03-01T01:00")) as ledger:
        ledger.append("end", {"exit_code": 0, "reason": "", "steps": 50})
    return place


def lost_node(place: Path, seconds: int, since: str = "2026-03-01") -> Path:
    """Write a two-node job. One node is lost for two of nine entries, and its rank is rebuilt meanwhile."""
    victim = {"worker": 1, "rank": 1, "node": "n1", "cause": "node", "step": 1}
    lost = {"number": 1, "cause": "node", "reason": "n1 is lost", "victims": [victim]}
    price = {"resolution": "rebuilt", "total_s": 1.5, "steps_lost": 0, "steps_recomputed": 1}
    place.mkdir(parents=True)
    with Ledger(place / "ledger.sqlite", **every(seconds, since)) as ledger:
        ledger.append("job", {"job": "two nodes", "world_size": 2})
        for node in ("n1", "n2"):
            ledger.append("note", {"about": "node", "node": node, "slots": 1})
        ledger.append("generation", {"number": 0, "fresh": True})
        ledger.append("incident", lost)
        ledger.append("incident_closed", lost | price)
        ledger.append("note", {"about": "worker", "worker": 7, "node": "n1", "slot": 0})
        ledger.append("note", {"about": "head"})
        ledger.append("end", {"exit_code": 0, "reason": "", "steps": 9})
    return place


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    """Jobs of two clusters."""
    with Ledger(
        write_ledger(killed_and_rebuilt(), tmp_path / "runs" / "east" / "a") / "ledger.sqlite"
    ) as ledger:
        ledger.append("end", {"exit_code": 0, "reason": "", "steps": 50})
    write_ledger(same_failure(-9), tmp_path / "runs" / "east" / "b")
    write_ledger(script_failed(), tmp_path / "runs" / "west" / "c")
    return tmp_path / "runs"


def guarantee(capsys: pytest.CaptureFixture[str], *arguments: object, code: int = 0) -> str:
    assert run(["guarantee", *map(str, arguments)]) == code
    captured = capsys.readouterr()
    return captured.out if code == 0 else captured.err


def test_report_merges_clusters_and_counts_copies_once(
    runs: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(runs / "east" / "a", runs / "west" / "copy of a")
    found = json.loads(guarantee(capsys, "report", runs, "--json"))
    total = found["total"]
    assert (total["failures"], total["resolved"], total["supported_failures"]) == (3, 1, 2)
    assert len(found["ledgers"]) == found["jobs"]["all"] == 3
    for one in found["incidents"]:  # the cited entries contain the evidence
        with LedgerReader(Path(found["ledgers"][one["ledger"]]["path"])) as reader:
            entries = {entry.sequence: entry for entry in reader.entries()}
        assert any(entries[n].value().get("reason") == one["reason"] for n in one["entries"])
    assert found["years"][0]["met"] is False and found["years"][0]["credit"] == 0.25
    assert found["terms"]["target"] == 0.9 and found["terms"]["credit"] == 0.25
    terms = ["--target", "50", "--credit", "10%", "--contract-start", "2025-07-01"]
    found = json.loads(guarantee(capsys, "report", runs, *terms, "--json"))
    assert found["terms"] == {"target": 0.5, "credit": 0.1, "start": "2025-07-01"}
    assert found["years"][0]["from"] == "2025-07-01" and all(year["met"] for year in found["years"])


def test_markdown_and_html_agree(runs: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text, page = guarantee(capsys, "report", runs, "--md"), guarantee(capsys, "report", runs, "--html")
    assert text == guarantee(capsys, "report", runs)
    assert "| all failures | 3 | 1 | 33.33% |" in text
    assert "| supported failures | 2 | 1 | 50% |" in text
    assert "missed so far" in text and "nodes online | 100%" in text

    class Cells(HTMLParser):
        def __init__(self) -> None:
            super().__init__()
            self.words, self.tags = [], []  # type: ignore[var-annotated]

        def handle_data(self, data: str) -> None:
            self.words.append(data)

        def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            self.tags.append(tag)
            assert not {"src", "href"} & {name for name, _ in attrs}

    cells = Cells()
    cells.feed(page)
    assert "50%" in cells.words and "script" not in cells.tags and "link" not in cells.tags


def test_report_shows_credit_and_evidence(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    days = iter(range(0, 10**6, 2))
    clock: dict[str, Any] = {"clock_ns": lambda: next(days) * 86_400 * 10**9}
    place = write_ledger(same_failure(-9), tmp_path / "run", **clock)
    blame = {"text": "rank 1 alone was outside the collective"}
    nodes = [{"node": "here", "folder": "evidence/incident-1/here"}]
    with Ledger(place / "ledger.sqlite", **clock) as ledger:
        ledger.append("note", {"about": "evidence", "incident": 1, "blame": blame, "nodes": nodes})
    text = guarantee(capsys, "report", place, "--md", "--contract-start", "1970-01-01")
    assert "missed in 1 contract year: credit is due" in text
    assert "| missed | 25% |" in text
    assert "rank 1 alone was outside the collective" in text and "evidence/incident-1/here" in text


def test_report_shows_cost_of_failures(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    ended(write_ledger(rolled_back(), tmp_path / "runs" / "rolled back", **every(60)))
    lost_node(tmp_path / "runs" / "lost node", 60)
    found = json.loads(guarantee(capsys, "report", tmp_path / "runs", "--json"))
    by_outcome = {one["outcome"]: one for one in found["incidents"]}
    back, rebuilt = by_outcome["rollback"], by_outcome["rebuilt from a replica"]
    assert (back["steps_lost"], back["at_most"], rebuilt["steps_lost"], rebuilt["at_most"]) == (
        40,
        True,
        0,
        False,
    )
    assert (found["steps_lost"], found["steps_recomputed"], found["at_most"]) == (40, 2, True)
    assert back["stalled_s"] > 30 and found["stalled_s"] == pytest.approx(back["stalled_s"] + 1.5)
    assert found["wasted_gpu_s"] == pytest.approx(back["wasted_gpu_s"] + 2 * 1.5)
    assert found["causes"] == {"host": 2}
    assert found["outcomes"] == {"rollback": 1, "rebuilt from a replica": 1}
    text = guarantee(capsys, "report", tmp_path / "runs")
    for row in (
        "| steps lost | 40 at most |",
        "| steps retried | 2 |",
        f"| time in which no rank trained | {found['stalled_s']:.1f} s of ",
        f"| GPU-hours wasted | {found['wasted_gpu_s'] / 3600:.2f} at most |",
        "| host | 2 | rebuilt from a replica | 1 |",
        "|  |  | rollback | 1 |",
        f"| {back['stalled_s']:.2f} s, at most 40 steps lost, 1 retried |",
        "| 1.50 s, 0 steps lost, 1 retried |",
    ):
        assert row in text
    run_standalone = guarantee(capsys, "report", tmp_path / "runs" / "lost node")
    assert "| nodes online | 84.61% |" in run_standalone, "n1 was lost for 2 of 7 minutes, n2 was there for 6"


@pytest.mark.parametrize("make", [script_failed, rolled_back, training])
def test_lost_training_is_reported_despite_full_node_uptime(
    make: Callable[[], Job], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """This includes a ledger that stops abruptly at an unknown step."""
    place = write_ledger(make(), tmp_path / "run", **every(60))
    if make is rolled_back:
        ended(place)
    with LedgerReader(place / "ledger.sqlite") as reader:
        entries = reader.entries()
    began = next(entry for entry in entries if entry.kind == "generation")
    failed = next((entry for entry in entries if entry.kind == "incident"), entries[-1])
    stalled_s = json.loads(guarantee(capsys, "report", place, "--json"))["stalled_s"]
    wasted_s = failed.time_s - began.time_s + stalled_s
    kept = 1 - wasted_s / (entries[-1].time_s - entries[0].time_s)
    text = guarantee(capsys, "report", place)
    assert "| nodes online | 100% |" in text and 0 < kept < 0.97
    assert f"| GPU time not lost to failures | at least {percent(kept)} |" in text
    assert ("all steps of 1 job whose ledger stops abruptly" in text) is (make is training)


def test_from_date_excludes_earlier_failures(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    lost_node(tmp_path / "a", 60, "2026-03-01")
    lost_node(tmp_path / "b", 60, "2026-03-11")
    for since, count in (("2026-03-01", 2), ("2026-03-11", 1), ("2026-03-11T00:05", 0)):
        found = json.loads(guarantee(capsys, "report", tmp_path, "--from", since, "--json"))
        assert (found["total"]["failures"], len(found["incidents"])) == (count, count)


def test_summary_covers_only_contract_years(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_ledger(same_failure(-9), tmp_path / "early", **every(60, "2024-01-01"))
    lost_node(tmp_path / "later", 60, "2025-06-01")

    def summary(start: str, *more: str) -> str:
        return guarantee(capsys, "report", tmp_path, "--contract-start", start, *more).splitlines()[2]

    assert summary("2100-01-01").startswith("**No contract year has begun")
    assert "the first one begins on 2100-01-01" in summary("2100-01-01")
    # Failures before the contract start belong to no contract year.
    whole = summary("2025-01-01", "--to", "2025-12-31")
    assert whole == "**100%: 1 of 1 failure cost no progress (target 90%, met).**"
    assert "(target 90%, met)" in summary("2025-01-01", "--to", "2026-01-01")
    assert "1 of 2 failures" in summary("2024-01-01", "--to", "2025-12-31")
    assert "missed in 1 contract year: credit is due" in summary("2024-01-01", "--to", "2025-12-31")
    assert "met in every contract year" in summary("2025-01-01", "--to", "2026-06-01")


def test_credit_is_due_only_when_a_year_is_over(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    today = datetime.now(UTC).date().isoformat()
    for number, (start, due, word) in enumerate(
        [(today, 0.0, "| missed so far | 25% would be due |"), ("2024-01-01", 0.25, "| missed | 25% |")]
    ):
        place = write_ledger(same_failure(-9), tmp_path / str(number), **every(60, start))
        year = json.loads(guarantee(capsys, "report", place, "--json"))["years"][0]
        assert (year["met"], year["credit_due"]) == (False, due)
        assert word in guarantee(capsys, "report", place)


def test_report_respects_period_and_rejects_bad_options(
    runs: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    found = json.loads(guarantee(capsys, "report", runs, "--to", "2020-01-01", "--json"))
    assert found["total"]["failures"] == 0 and found["total"]["rate_of_all"] is None
    for wrong in (["--from", "soon"], ["--target", "110"], ["--from", "2030-01-01"], ["--json", "--html"]):
        assert wrong[0] in guarantee(capsys, "report", runs, *wrong, code=2)
    assert "no ledger" in guarantee(capsys, "report", runs / "nowhere", code=2)


def test_altered_ledger_produces_no_report(runs: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tamper(runs / "east" / "a" / "ledger.sqlite", "UPDATE entries SET body = '{}' WHERE sequence = 9")
    assert "entry 9 (note) was altered" in guarantee(capsys, "report", runs, code=1)


def test_diverging_ledger_copies_are_rejected(
    runs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(runs / "east" / "a", runs / "other")
    for number, name in enumerate(("other", "east/a")):
        with Ledger(runs / name / "ledger.sqlite") as ledger:
            ledger.append("note", {"number": number})
    assert "start as the same ledger but diverge" in guarantee(capsys, "report", runs, code=1)


def test_ledgers_diverging_at_failover_use_the_newer_term(
    runs: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Regression: an entry that no follower had acknowledged caused the whole report to be rejected."""
    before = json.loads(guarantee(capsys, "report", runs, "--json"))
    successor = runs / "east" / "a" / "controller-2-node1"
    successor.mkdir()
    shutil.copy(runs / "east" / "a" / "ledger.sqlite", successor)
    with Ledger(successor / "ledger.sqlite") as ledger:
        ledger.append("note", {"about": "controller", "seat": "node1", "term": 2})
    with Ledger(runs / "east" / "a" / "ledger.sqlite") as ledger:
        for _ in range(2):
            ledger.append("note", {"text": "unconfirmed"})
    after = json.loads(guarantee(capsys, "report", runs, "--json"))
    assert after["total"] == before["total"]
    assert str(successor / "ledger.sqlite") in [one["path"] for one in after["ledgers"]]


# ---- verify ---------------------------------------------------------------------------------------


def run_standalone(tmp_path: Path, ledger: Path, *heads: str) -> subprocess.CompletedProcess[str]:
    """Run a copy of verify_ledger.py as a customer would, without any installed package."""
    copy = tmp_path / "elsewhere" / "check.py"
    copy.parent.mkdir(exist_ok=True)
    shutil.copy(verify_ledger.__file__, copy)
    command = [sys.executable, "-I", "-S", str(copy), str(ledger), *heads]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, cwd=copy.parent)


@pytest.mark.parametrize(
    ("statement", "flaw"),
    [
        ("SELECT 1", ""),
        ("UPDATE entries SET body = '{}' WHERE sequence = 3", "entry 3 (note) was altered"),
        ("UPDATE entries SET body = x'00' WHERE sequence = 3", "entry 3 (note) was altered"),
        (
            "UPDATE entries SET body = CAST(x'7bff7d' AS TEXT) WHERE sequence = 3",
            "entry 3 (note) was altered",
        ),
        ("UPDATE entries SET kind = CAST(x'80' AS TEXT) WHERE sequence = 3", "entry 3 (\ufffd) was altered"),
        ("DELETE FROM head", "the ledger's head is missing"),
        ("DELETE FROM head; UPDATE entries SET body = '{}' WHERE sequence = 3", "entry 3 (note) was altered"),
        ("DELETE FROM entries WHERE sequence = 4", "entry 4 is missing"),
        ("DELETE FROM entries WHERE sequence > 7", "entry 8 is missing"),
        (
            "UPDATE entries SET sequence = 99 WHERE sequence = 3; UPDATE entries SET sequence = 3 WHERE sequence = 5;"
            "UPDATE entries SET sequence = 5 WHERE sequence = 99",
            "entry 3 (note) was moved: it was written as entry 5",
        ),
    ],
)
def test_standalone_verifier_names_first_bad_entry(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], statement: str, flaw: str
) -> None:
    place = write_ledger(killed_and_rebuilt(), tmp_path / "run")
    tamper(place / "ledger.sqlite", statement)
    done = run_standalone(tmp_path, place / "ledger.sqlite")
    assert (done.returncode, done.stderr) == (int(bool(flaw)), "")
    assert done.stdout.startswith(flaw) if flaw else "the chain holds" in done.stdout
    assert flaw in guarantee(capsys, "verify", place, code=int(bool(flaw)))
    with LedgerReader(place / "ledger.sqlite") as reader:  # the reader that reports use
        assert (reader.verify().flaw or "").startswith(flaw)


@pytest.mark.slow
def test_damaged_ledger_gives_one_line_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place = write_ledger(killed_and_rebuilt(), tmp_path / "run")
    tamper(place / "ledger.sqlite", "DROP TABLE head")
    done = run_standalone(tmp_path, place / "ledger.sqlite")
    assert done.returncode == 1 and done.stderr == "sqlite3.OperationalError: no such table: head\n"
    assert "is damaged: no such table: head" in guarantee(capsys, "verify", place, code=1)


def test_standalone_verifier_reads_from_a_read_only_disk(tmp_path: Path) -> None:
    """The newest entries are read too, although only the tail has them."""
    with Ledger(tmp_path / "ledger.sqlite") as ledger:
        ledger.append("job", {"job": "a"})
    with Ledger(tmp_path / "ledger.sqlite") as ledger, tiny_disk(tmp_path / "disk", "1m") as disk:
        (disk / "folded").mkdir()
        shutil.copy(tmp_path / "ledger.sqlite", disk / "folded")
        ledger.append("note", {})
        (disk / "not folded").mkdir()
        for name in ("ledger.sqlite", "ledger.sqlite-tail"):
            shutil.copy(tmp_path / name, disk / "not folded")
        subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True)
        folded = run_standalone(tmp_path, disk / "folded" / "ledger.sqlite")
        assert (folded.returncode, folded.stderr) == (0, "") and "1 entries" in folded.stdout
        other = run_standalone(tmp_path, disk / "not folded" / "ledger.sqlite")
        assert (other.returncode, other.stderr) == (0, "") and "2 entries" in other.stdout
        assert len(LedgerReader(disk / "not folded" / "ledger.sqlite").entries()) == 2


def test_rewritten_chain_lacks_the_printed_head(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    honest = write_ledger(killed_and_rebuilt(), tmp_path / "run")
    forged = write_ledger(killed_and_rebuilt(), tmp_path / "forged")
    with LedgerReader(honest / "ledger.sqlite") as reader:
        heads = [reader.entries()[6].hash, reader.entries()[-1].hash[:16]]
    assert run_standalone(tmp_path, honest / "ledger.sqlite", *heads).returncode == 0
    done = run_standalone(tmp_path, forged / "ledger.sqlite", *heads)
    assert done.returncode == 1 and "the chain was rewritten" in done.stdout
    assert "rewritten" in guarantee(capsys, "verify", forged, "--head", heads[0], code=1)


def test_standalone_verifier_is_short_enough_to_audit() -> None:
    lines = Path(verify_ledger.__file__).read_text().splitlines()
    assert len([line for line in lines if line.strip()]) <= 65


# ---- corrections ----------------------------------------------------------------------------------


def test_correction_is_appended_with_its_author(runs: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place = runs / "east" / "a"
    why = ["--by", "ops", "--because", "the loss jumped"]
    assert "corrects incident 1" in guarantee(capsys, "correct", place, 1, "--not-resolved", *why)
    assert "hash chain verified" in guarantee(capsys, "verify", place)
    found = json.loads(guarantee(capsys, "report", place, "--json"))
    assert found["total"]["resolved"] == 0 and found["incidents"][0]["corrections"][0]["by"] == "ops"
    assert "corrected by ops: the loss jumped" in guarantee(capsys, "report", place)
    assert "no incident 7" in guarantee(capsys, "correct", place, 7, "--not-resolved", *why, code=2)
    assert "--cause" in guarantee(capsys, "correct", place, 1, "--cause", "weather", *why, code=2)
    assert "--not-resolved" in guarantee(capsys, "correct", place, 1, *why, code=2)


# ---- heads ----------------------------------------------------------------------------------------


def test_head_is_recorded_periodically(tmp_path: Path) -> None:
    notes: list[dict[str, Any]] = []
    lines: list[str] = []

    async def a_while(heads: HeadRecorder) -> None:
        task = asyncio.create_task(heads.run(interval_s=0.001))
        await wait_until_async(lambda: len(lines) >= 2, poll_s=0.001)
        task.cancel()

    with Ledger(tmp_path / "ledger.sqlite") as ledger:
        entry = ledger.append("job", {})
        asyncio.run(
            asyncio.wait_for(
                a_while(HeadRecorder(ledger, None, notes.append, lambda t, _: lines.append(t))), 30
            )
        )
    assert notes[0] == {"about": "head", "sequence": 1, "hash": entry.hash}
    assert lines[0] == f"history checksum after event 1: {entry.hash}"


def test_signed_heads_are_verified_with_the_public_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("cryptography", reason="pip install cryptography")
    from cryptography.hazmat.primitives import serialization as form
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    public = []
    for name in ("ours", "other"):
        key = Ed25519PrivateKey.generate()
        public.append(tmp_path / name)
        public[-1].write_bytes(
            key.public_key().public_bytes(form.Encoding.PEM, form.PublicFormat.SubjectPublicKeyInfo)
        )
        if name == "ours":
            pem = key.private_bytes(form.Encoding.PEM, form.PrivateFormat.PKCS8, form.NoEncryption())
    place = write_ledger(killed_and_rebuilt(), tmp_path / "run")
    assert "the ledger has no signed heads" in guarantee(
        capsys, "verify", place, "--public-key", public[0], code=1
    )
    with Ledger(place / "ledger.sqlite") as ledger:
        last = ledger.tip[0]
        HeadRecorder(ledger, Signer(pem.decode(), "a key"), lambda _: None, lambda *_: None).seal()
    assert f"covers entries 1 to {last}" in guarantee(capsys, "verify", place, "--public-key", public[0])
    assert "does not match this key" in guarantee(capsys, "verify", place, "--public-key", public[1], code=1)
    # A forger can copy a signature into a rewritten chain, but it signs a different hash.
    with LedgerReader(place / "ledger.sqlite") as reader:
        copied = reader.entries()[-1].value()
    forged = write_ledger(killed_and_rebuilt(), tmp_path / "forged")
    with Ledger(forged / "ledger.sqlite") as ledger:
        ledger.append("note", copied)
    assert "signs a hash that does not match entry" in guarantee(
        capsys, "verify", forged, "--public-key", public[0], code=1
    )
