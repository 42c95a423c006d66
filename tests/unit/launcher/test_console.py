"""Console output never blocks the job, whatever its reader does."""

from __future__ import annotations

import errno
import linecache
import logging
import os
import threading
import time
from pathlib import Path
from typing import TextIO

import pytest

from keepstep.launcher import console
from keepstep.launcher.console import Terminal


def opened(path: Path) -> TextIO:
    return path.open("w", encoding="utf-8")


def test_lines_go_to_the_right_stream_in_order(tmp_path: Path) -> None:
    with opened(tmp_path / "out") as out, opened(tmp_path / "err") as err:
        terminal = Terminal(out=out, err=err)
        terminal.log_line("one\ntwo")
        terminal.line("a worker's")
        terminal.log_line("bad", "error")
        terminal.log_line("odd", "warning")
        terminal.line("its stderr", error=True)
        terminal.close()
    assert (tmp_path / "out").read_text() == (
        "keepstep: one\nkeepstep: | two\na worker's\nkeepstep: warning: odd\n"
    )
    assert (tmp_path / "err").read_text() == "keepstep: error: bad\nits stderr\n"


def test_messages_are_escaped_but_the_scripts_output_is_not(tmp_path: Path) -> None:
    with opened(tmp_path / "out") as out:
        terminal = Terminal(out=out, err=out)
        terminal.log_line("queued: echo \x1b[31m[/bold]\rjob ended\njob ended")
        terminal.line("\x1b[31mred")
        terminal.close()
    assert (tmp_path / "out").read_text() == (
        "keepstep: queued: echo \\x1b[31m[/bold]\\rjob ended\nkeepstep: | job ended\n\x1b[31mred\n"
    )


def test_log_warnings_are_printed_until_close(tmp_path: Path) -> None:
    log = logging.getLogger("keepstep.agent.of_a_test")
    with opened(tmp_path / "out") as out, opened(tmp_path / "err") as err:
        terminal = Terminal(out=out, err=err)
        log.info("below the warning level")
        log.warning("took over %s", 3)
        log.error("the disk is full")
        terminal.close()
        log.error("after close")
    assert (tmp_path / "out").read_text() == "keepstep: warning: took over 3\n"
    assert (tmp_path / "err").read_text() == "keepstep: error: the disk is full\n"


def test_blocked_reader_does_not_block_the_writer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console, "MAX_QUEUED_LINES", 100)
    monkeypatch.setattr(console, "CLOSE_TIMEOUT_S", 0.2)
    read, write = os.pipe()
    with os.fdopen(write, "w") as out:
        terminal = Terminal(out=out, err=out)
        for _ in range(5000):
            terminal.line("x" * 1000)
        terminal.close()
        os.close(read)


def test_closed_pipe_is_tolerated() -> None:
    read, write = os.pipe()
    os.close(read)
    with os.fdopen(write, "w") as out:
        terminal = Terminal(out=out, err=out)
        for _ in range(10):
            terminal.line("discarded")
        terminal.close()
        assert not terminal._thread.is_alive()


@pytest.mark.slow
def test_dropped_lines_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console, "MAX_QUEUED_LINES", 50)
    with opened(tmp_path / "out") as out:
        terminal = Terminal(out=out, err=out)
        for number in range(200_000):
            terminal.line(str(number))
        time.sleep(0.3)
        terminal.line("last")
        terminal.close()
    text = (tmp_path / "out").read_text()
    assert "lines of output were not shown" in text and text.rstrip().endswith(("last", "files)"))


def test_unencodable_text_is_escaped(tmp_path: Path) -> None:
    with (tmp_path / "out").open("w", encoding="ascii") as out:
        terminal = Terminal(out=out, err=out)
        terminal.line("caf\u00e9 \udcff")
        terminal.close()
    assert (tmp_path / "out").read_text() == "caf\\xe9 \\udcff\n"


@pytest.mark.slow
def test_progress_is_shown_when_it_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console, "PLAIN_PROGRESS_S", 0.02)
    with opened(tmp_path / "out") as out:
        terminal = Terminal(out=out, err=out, progress=lambda: "step 5")
        time.sleep(0.5)
        terminal.close()
    assert (tmp_path / "out").read_text() == "keepstep: step 5\n"


@pytest.mark.slow
def test_terminal_shows_the_live_table_below_the_lines() -> None:
    from rich.text import Text

    leader, follower = os.openpty()
    with os.fdopen(follower, "w") as out:
        terminal = Terminal(out=out, err=out, draw=lambda: Text("THE TABLE"))
        terminal.log_line("started")
        terminal.line("\x1b[31mred\x1b[0m of a worker")
        time.sleep(0.6)
        terminal.close()
        os.set_blocking(leader, False)
        shown = os.read(leader, 100_000).decode()
    os.close(leader)
    assert "THE TABLE" in shown and "keepstep: started" in shown and "of a worker" in shown
    assert shown.index("keepstep: started") < shown.rindex("THE TABLE")


def test_output_continues_after_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(*_):
        monkeypatch.undo()
        raise OSError(errno.EDQUOT, "quota")

    with opened(tmp_path / "out") as out:
        terminal = Terminal(out=out, err=out)
        monkeypatch.setattr(os, "write", fail_once)
        terminal.line("lost")
        terminal.line("kept")
        terminal.close()
    assert (tmp_path / "out").read_text() == "\nkeepstep: warning: 5 bytes could not be written here\nkept\n"


def test_only_the_writer_reads_the_source_of_a_librarys_traceback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    readers = set()
    monkeypatch.setattr(logging.getLogger(), "handlers", [])  # those of pytest format records too
    monkeypatch.setattr(linecache, "checkcache", lambda *_: readers.add(threading.current_thread().name))
    with opened(tmp_path / "out") as out:
        terminal = Terminal(out=out, err=out)
        try:
            int("seven")
        except ValueError:
            logging.getLogger("library").exception("failed")
        terminal.close()
    assert readers == {"keepstep-console"} and 'int("seven")' in (tmp_path / "out").read_text()
