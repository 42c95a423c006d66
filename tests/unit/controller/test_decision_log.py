"""The console gets a decision's brief line, and the log file gets its full text."""

import threading

import pytest

from keepstep.controller.decision_log import FILE_NAME, DecisionLog
from keepstep.core.actions import Log
from keepstep.system import private_files

LINES = (
    Log(text="unchanged", level="warning"),
    Log(text="a detail", brief=""),
    Log(text="in full\x1b", level="error", brief="in brief"),
)


def console_of(run_dir, *, is_verbose=False):
    shown = []
    log = DecisionLog(run_dir, lambda text, level: shown.append((level, text)), is_verbose=is_verbose)
    for line in LINES:
        log.write(line)
    log.close()
    return shown


def test_default_console_gets_the_brief_lines(tmp_path):
    assert console_of(tmp_path) == [("warning", "unchanged"), ("error", "in brief")]


def test_verbose_console_gets_the_full_lines(tmp_path):
    assert console_of(tmp_path, is_verbose=True) == [(line.level, line.text) for line in LINES]


def test_file_keeps_the_escaped_lines_of_every_controller(tmp_path):
    console_of(tmp_path)
    console_of(tmp_path)
    written = [line.split(" ", 2)[2] for line in (tmp_path / FILE_NAME).read_text().splitlines()]
    assert written == 2 * ["warning: unchanged", "info: a detail", "error: in full\\x1b"]


def test_unwritable_file_leaves_the_console_as_it_is(tmp_path, caplog):
    assert len(console_of(tmp_path / "missing")) == 2
    assert not caplog.records


@pytest.mark.timeout(10)
def test_blocked_storage_does_not_delay_the_console(tmp_path, monkeypatch):
    is_repaired = threading.Event()
    real_open = private_files.opener
    monkeypatch.setattr(
        private_files, "opener", lambda *args, **kwargs: is_repaired.wait() and real_open(*args, **kwargs)
    )
    shown = []
    log = DecisionLog(tmp_path, lambda text, level: shown.append(text), is_verbose=False)
    for line in LINES:
        log.write(line)
    assert shown == ["unchanged", "in brief"]
    is_repaired.set()
    log.close()
    assert len((tmp_path / FILE_NAME).read_text().splitlines()) == len(LINES)
