"""The progress bar appears only for long work, and never on stdout."""

from __future__ import annotations

import itertools
import sys

import pytest

from keepstep.client.views.progress_bar import progress_bar


def work(units: int, total: int | None, unit_s: float) -> None:
    with progress_bar("Reading [/a]", total, clock=itertools.count(0.0, unit_s).__next__) as advance:
        for _ in range(units):
            advance()
        print("result")


@pytest.mark.parametrize("terminal", [False, True])
def test_short_work_is_silent(
    terminal: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: terminal)
    work(100, 100, 0.001)
    assert capsys.readouterr() == ("result\n", "")


def test_pipe_gets_a_line_every_few_seconds(capsys: pytest.CaptureFixture[str]) -> None:
    work(12, 20, 1.0)
    assert capsys.readouterr().err == "Reading [/a]: 5 of 20 (25%)\nReading [/a]: 10 of 20 (50%)\n"
    work(6, None, 1.0)
    assert capsys.readouterr().err == "Reading [/a]: 5\n"


def test_terminal_gets_a_bar(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "100")
    work(3, 4, 1.0)
    out, err = capsys.readouterr()
    assert out == "result\n" and "Reading [/a]" in err and "3/4" in err
