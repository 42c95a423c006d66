"""The console shows the frames of an error once, and loses no other line."""

from __future__ import annotations

import traceback
from pathlib import Path

import pytest

from keepstep.launcher.console import Terminal
from keepstep.launcher.tracebacks import HOLD_S, REMEMBER_S, OutputLine, TracebackFilter, last_lines

HEADER = "Traceback (most recent call last):"
RANK_0, RANK_1 = "[rank 0 | worker 0 | gen 0] ", "[rank 1 | worker 1 | gen 0] "


def fail(kind: str, message: str) -> None:
    try:
        raise ValueError(message)  # the source line
    except ValueError as error:
        if kind == "chained":
            raise KeyError(message) from error
        if kind == "group":
            raise ExceptionGroup(message, [error]) from None
        if kind == "loader":
            raise RuntimeError(f"Caught in a worker.\nOriginal {traceback.format_exc()}") from None
        raise


def trace(kind: str = "plain", message: str = "bad batch") -> str:
    with pytest.raises((ValueError, KeyError, RuntimeError, ExceptionGroup)) as caught:
        fail(kind, message)
    return "".join(traceback.format_exception(caught.value))


def lines_of(prefix: str, text: str, *, error: bool = True) -> list[OutputLine]:
    return [OutputLine(text=prefix + line, error=error) for line in text.splitlines()]


def fed(tracebacks: TracebackFilter, lines: list[OutputLine], now_s: float = 0.0) -> list[OutputLine]:
    return [shown for line in lines for shown in tracebacks.feed(line, now_s)]


@pytest.mark.parametrize("kind", ["plain", "chained", "group", "loader"])
@pytest.mark.parametrize("first", [0, 1, 2], ids=["a worker", "torch's hook", "the controller"])
def test_frames_are_printed_once_whoever_is_first(tmp_path: Path, kind: str, first: int) -> None:
    with (tmp_path / "out").open("w") as out:
        terminal = Terminal(out=out, err=out)
        for source in [(first + offset) % 3 for offset in range(3)]:
            text = trace(kind, f"message {source}")
            if source == 2:
                terminal.log_line(f"a replacement retries, after\n{text}", "warning")
            else:
                for line in lines_of([RANK_0, f"{RANK_1}[rank1]: "][source], text):
                    terminal.line(line.text, error=True)
        terminal.close()
    output = (tmp_path / "out").read_text()
    assert output.count(HEADER) == trace(kind).count(HEADER) and output.count("# the source line") == 1
    assert all(f"ValueError: message {source}" in output for source in range(3))


def test_separate_streams_each_get_the_traceback(tmp_path: Path) -> None:
    with (tmp_path / "out").open("w") as out, (tmp_path / "err").open("w") as err:
        terminal = Terminal(out=out, err=err)
        for level in ("warning", "error", "error"):
            terminal.log_line(f"it has failed\n{trace()}", level)
        terminal.close()
    assert [(tmp_path / name).read_text().count(HEADER) for name in ("out", "err")] == [1, 1]


def test_interleaved_copies_are_recognized() -> None:
    pairs = zip(lines_of(RANK_0, trace()), lines_of(RANK_1, trace()), strict=True)
    shown = fed(TracebackFilter(has_one_file=True), [line for pair in pairs for line in pair])
    assert shown[:-2] == lines_of(RANK_0, trace())
    assert shown[-2].text.startswith(f'{RANK_1}Same traceback as above, ending in File "{__file__}"')
    assert shown[-1].text == f"{RANK_1}ValueError: bad batch"


@pytest.mark.parametrize(
    ("lines", "now_s"),
    [
        (lines_of(RANK_1, trace().replace("in fail", "in other")), 0.0),
        (lines_of(RANK_0, trace()), 0.0),
        (lines_of(RANK_1, trace(), error=False), 0.0),
        (lines_of(RANK_1, f"12:00 ERROR {trace()}"), 0.0),
        (lines_of(RANK_1, trace()), REMEMBER_S),
    ],
    ids=["other frames", "the same worker", "stdout", "a logger's prefix", "much later"],
)
def test_other_output_is_unchanged(lines: list[OutputLine], now_s: float) -> None:
    tracebacks = TracebackFilter(has_one_file=True)
    fed(tracebacks, lines_of(RANK_0, trace()))
    assert fed(tracebacks, lines, now_s) == lines


def test_unfinished_traceback_is_printed_after_a_while() -> None:
    tracebacks = TracebackFilter(has_one_file=True)
    lines = lines_of(RANK_0, trace())[:-1]
    assert not fed(tracebacks, lines) and not tracebacks.overdue(HOLD_S / 2)
    assert tracebacks.overdue(HOLD_S) == lines


def test_unfinished_traceback_is_printed_at_the_end(tmp_path: Path) -> None:
    with (tmp_path / "out").open("w") as out:
        terminal = Terminal(out=out, err=out)
        terminal.line(RANK_0 + HEADER, error=True)
        terminal.close()
    assert (tmp_path / "out").read_text() == f"{RANK_0}{HEADER}\n"


def test_end_of_a_console_includes_the_traceback_that_it_refers_to() -> None:
    lines = [*lines_of(RANK_0, f"before\n{trace()}" + "between\n" * 20), *lines_of(RANK_1, trace())]
    console = [line.text for line in fed(TracebackFilter(has_one_file=True), lines)]
    assert last_lines(console, 5) == console[1:]
    assert last_lines(console, 1) == console[-1:]
