"""Site reports as scripts write them, and what happens to those that cannot be read."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keepstep.core.events import SignalSeen
from keepstep.core.policy.rules import PolicyAction
from keepstep.monitor.source import Place
from keepstep.monitor.sources.spool import SpoolSource
from tests.support.health_signals import actions

CLEAN = '{"kind": "burn", "severity": "critical", "gpu": 1, "detail": "too hot"}'


def read(folder: Path, text: str, encoding: str = "utf-8") -> list[SignalSeen]:
    (folder / "check.json").write_text(text, encoding=encoding)
    return list(SpoolSource(Place("n0", 2), folder).poll(0.0))


@pytest.mark.parametrize(
    ("clean", "written"),
    [
        ('"critical"', '"CRITICAL"'),
        ('"critical"', '" Fatal "'),
        ('"severity"', '"Level"'),
        ("1", '"1"'),
        ("1", "1.0"),
        ("1", '"GPU1"'),
        ('"gpu"', '"gpu_id"'),
        ("too hot", r"too\r\nhot\n"),
        ("too hot", "too\n\t\x1b[1mhot"),
        ("too hot", r"too \u001b[31mhot\u001b[0m"),
        ("{", '{"timestamp": 1800000000, "gpu_model": "H100", "value": null, '),
        ("{", '{"node": "N0.cluster.example", '),
        ("{", '{"value": NaN, "limit": "N/A", '),
        (CLEAN, f"[{CLEAN}]"),
    ],
)
def test_near_miss_reads_like_the_clean_report(tmp_path: Path, clean: str, written: str) -> None:
    signals = read(tmp_path, CLEAN.replace(clean, written))
    assert signals == read(tmp_path, CLEAN)
    assert actions([signals]) == [("report-critical", PolicyAction.MIGRATE)]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_byte_order_mark_is_ignored(tmp_path: Path, encoding: str) -> None:
    assert read(tmp_path, CLEAN, encoding) == read(tmp_path, CLEAN)


def test_each_line_can_be_a_report_and_a_long_detail_is_cut(tmp_path: Path) -> None:
    words = ("warning", "ERROR", "OK")
    text = "\n".join(
        f'{{"kind": "k", "severity": "{word}", "value": "2.5", "detail": "{"x" * 900}"}}' for word in words
    )
    found = [(item.severity, item.value, len(item.detail)) for item in read(tmp_path, text)]
    assert found == [("warn", 2.5, 500), ("warn", 2.5, 500), ("info", 2.5, 500)]


@pytest.mark.parametrize(
    ("clean", "written", "reason"),
    [
        ("}", "", "not valid JSON"),
        ('"critical"', '"grave"', "severity must be info, warn, critical, not 'grave'"),
        ('"severity"', '"severty"', "did you mean severity?"),
        ('"gpu": 1', '"gpus": [0, 1]', "did you mean gpu?"),
        ("1", '"0,1"', "gpu must be a whole number"),
        ("1", "true", "gpu must be a whole number"),
        ("{", '{"GPU": 0, ', "given twice"),
        ("{", '{"node": "n01", ', "the report is for node 'n01'"),
        ('"kind"', '"check"', "kind is missing"),
    ],
)
def test_invalid_report_alerts_and_is_kept(tmp_path: Path, clean: str, written: str, reason: str) -> None:
    text = CLEAN.replace(clean, written)
    [signal] = read(tmp_path, text)
    assert signal.detail.startswith("check.json: ") and reason in signal.detail
    assert actions([[signal]]) == [("others", PolicyAction.ALERT)]
    assert (tmp_path / "check.json.unreadable").read_text() == text


def test_second_invalid_file_of_one_name_does_not_replace_the_first(tmp_path: Path) -> None:
    read(tmp_path, "first")
    [signal] = read(tmp_path, "second")
    assert signal.detail.endswith("(kept as check.json.2.unreadable)")
    assert sorted(path.read_text() for path in tmp_path.iterdir()) == ["first", "second"]


def test_empty_file_is_left_to_its_writer_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keepstep.monitor.sources.spool.WRITING_S", 3600.0)
    assert read(tmp_path, "") == []
    os.utime(tmp_path / "check.json", (0, 0))
    [signal] = SpoolSource(Place("n0"), tmp_path).poll(0.0)
    assert "the file is empty" in signal.detail


def test_file_that_cannot_be_renamed_is_reported_once(tmp_path: Path) -> None:
    (tmp_path / f"{'x' * 250}.json").write_text("?")
    source = SpoolSource(Place("n0"), tmp_path)
    assert [len(list(source.poll(0.0))) for _ in range(3)] == [1, 0, 0]
