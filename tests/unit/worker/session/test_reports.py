"""Validation of reported values, and report files on a temporarily full disk."""

from __future__ import annotations

import errno
import json
import os
import threading
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch

from keepstep.client.step_reports import HEADER_FIELDS
from keepstep.errors import UsageError
from keepstep.system import file_thread
from keepstep.worker.process import output
from keepstep.worker.session.reports import ReportWriter
from tests.support.step_reports import read_reports
from tests.support.waiting import wait_until


def test_line_after_partial_write_starts_on_a_new_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports, write = ReportWriter(str(tmp_path), 0), os.write
    room = 0

    def on_a_full_disk(descriptor: int, data: bytes) -> int:
        nonlocal room
        if not room:
            raise OSError(errno.ENOSPC, "No space left on device")
        taken, room = data[:room], 0
        return write(descriptor, taken)

    reports.write(0, {"step": 0})
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", on_a_full_disk)
        room = 10
        for step in (1, 2):
            reports.write(0, {"step": step})
    reports.write(0, {"step": 3})
    first, half, last = (tmp_path / "reports" / "rank-0.jsonl").read_text().splitlines()
    assert '"step": 0' in first and len(half) == 10 and last.startswith('{"step": 3')


@pytest.mark.parametrize("name", [*HEADER_FIELDS, "final", "fingerprint", "resumed"])
def test_reserved_name_is_rejected(name: str, tmp_path: Path) -> None:
    reports = ReportWriter(str(tmp_path), 0)
    with pytest.raises(UsageError, match=rf"run\.report\({name}=.*Choose another name"):
        reports.add({"loss": 1.0, name: 1})
    assert not reports.waiting


@pytest.mark.parametrize(
    ("value", "called"),
    [
        ("low", "str"),
        ("3.5", "str"),
        (None, "NoneType"),
        ([1.0], "list"),
        (torch.ones(2), r"a Tensor of shape \(2,\)"),
        (numpy.ones(2), r"a ndarray of shape \(2,\)"),
    ],
)
def test_non_number_is_rejected_when_reported(value: Any, called: str, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=rf"run\.report\(loss=\.\.\.\) takes a number, not {called}\. "):
        ReportWriter(str(tmp_path), 0).add({"loss": value})


def test_all_numeric_types_are_reported(tmp_path: Path) -> None:
    reports = ReportWriter(str(tmp_path), 0)
    reports.add(
        {
            "a": 1,
            "b": torch.tensor(2.0),
            "c": torch.ones(1),
            "d": numpy.float32(4),
            "e": True,
        }
    )
    reports.flush(0, 7, 1)
    [line] = read_reports(tmp_path).lines[0]
    assert (line.step, line.values) == (7, {"a": 1, "b": 2, "c": 1, "d": 4, "e": 1})
    assert json.loads((tmp_path / "reports" / "rank-0.jsonl").read_text())["generation"] == 1


def test_blocked_storage_delays_lines_and_drops_those_beyond_the_limit(tmp_path, monkeypatch, capsys) -> None:
    storage = threading.Event()
    monkeypatch.setattr(file_thread, "WAIT_S", 0.01)
    monkeypatch.setattr(file_thread, "MAX_BACKLOG_BYTES", 2 * file_thread.CALL_BYTES)
    monkeypatch.setattr("keepstep.worker.session.reports._ends_a_line", lambda path: storage.wait(20))
    reports = ReportWriter(str(tmp_path), 0, world_size=1)
    monkeypatch.setattr(output, "log_thread", file_thread.FileThread("test"))
    output.log_thread.start()
    for step in range(5):
        reports.flush(0, step, 0)
    storage.set()
    wait_until(lambda: output.log_thread.is_idle, 20)
    reports.flush(0, 5, 0)
    assert output.log_thread.stop(20)
    assert sorted(read_reports(tmp_path).counted(0)) == [0, 1, 5]
    assert "3 reports of rank 0 are lost" in capsys.readouterr().err


def test_reports_continue_after_an_error_at_close(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def close_over_quota(descriptor: int) -> None:
        monkeypatch.undo()
        os.close(descriptor)
        raise OSError(errno.EDQUOT, "quota")

    writer = ReportWriter(str(tmp_path), worker=0)
    writer.write(0, {"step": 0})
    monkeypatch.setattr(os, "close", close_over_quota)
    writer.write(1, {"step": 1})
    writer.write(1, {"step": 2})
    assert json.loads((tmp_path / "reports/rank-1.jsonl").read_text())["step"] == 2
