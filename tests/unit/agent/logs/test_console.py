"""The console prints complete, prefixed lines from the selected workers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.config import ConsoleLine
from keepstep.agent.logs import console as module
from keepstep.agent.logs.console import HIDDEN_STDOUT, WorkerConsole, parse_streams, readable
from keepstep.core.launch import WARM_UP_BEGAN, WARM_UP_ENDED
from keepstep.errors import UsageError


class Screen:
    """A console with the log files that it follows."""

    def __init__(self, run_dir: Path, tee: str = "0", redirects: str = "0") -> None:
        self.lines: list[ConsoleLine] = []
        self.console = WorkerConsole(self.lines.append, run_dir, tee, redirects)
        self._logs = run_dir / "logs"
        self._logs.mkdir()

    def write(self, worker: int, data: bytes | str, stream: str = "stdout") -> None:
        with (self._logs / f"worker-{worker}.{stream}").open("ab") as file:
            file.write(data.encode() if isinstance(data, str) else data)

    def member(self, worker: int, rank: int, generation: int = 0) -> None:
        self.console.follow(worker, worker)
        self.console.promoted(worker, rank, generation, fresh=True)

    def shown(self) -> list[str]:
        self.console.poll()
        texts = [line.text for line in self.lines]
        self.lines.clear()
        return texts


@pytest.fixture
def screen(tmp_path: Path) -> Screen:
    return Screen(tmp_path)


def test_rank_0_stdout_and_all_stderr_are_shown_with_a_prefix(screen: Screen) -> None:
    screen.member(7, 0, 1)
    screen.member(8, 2, 1)
    screen.write(7, "loss 0.5\n")
    screen.write(8, "hidden\n")
    screen.write(8, "Warning: hot\n", "stderr")
    assert screen.shown() == [
        "[rank 0 | worker 7 | gen 1] loss 0.5",
        f"[rank 2 | worker 8 | gen 1] {HIDDEN_STDOUT}",
        "[rank 2 | worker 8 | gen 1] Warning: hot",
    ]


def test_a_replacements_output_is_shown_from_the_end_of_its_warm_up(screen: Screen) -> None:
    screen.console.follow(2, 2, warms_up=True)
    screen.console.promoted(2, 0, 1, fresh=False)
    screen.write(2, "step 0: loss 9.0\n10%|")
    assert screen.shown() == []
    screen.write(2, b"\n" + WARM_UP_ENDED + b"\nstep 70: loss 0.5\n")
    assert screen.shown() == ["[rank 0 | worker 2 | gen 1] step 70: loss 0.5"]


@pytest.mark.parametrize("failed", [False, True])
def test_a_resumes_warm_up_is_shown_only_if_it_fails(screen: Screen, failed: bool) -> None:
    screen.console.follow(0, 0)
    screen.console.promoted(0, 0, 0, fresh=True)
    screen.write(0, WARM_UP_BEGAN + b"\nwarming up\n", "stderr")
    assert screen.shown() == []
    if not failed:
        screen.write(0, WARM_UP_ENDED + b"\ntraining\n", "stderr")
    screen.console.ended(0, failed=failed)
    assert screen.shown() == [f"[rank 0 | worker 0 | gen 0] {'warming up' if failed else 'training'}"]


@pytest.mark.parametrize(
    ("tee", "redirects", "expected"),
    [
        ("0", "0", ["out0", "err0", HIDDEN_STDOUT, "err1"]),
        ("1", "0", ["out0", "err0", "out1", "err1"]),
        ("0", "3", []),
        ("0", "2", ["out0"]),
        ("3", "3", ["out0", "err0", "out1", "err1"]),
        ("1:1", "0:3", ["out1", "err1"]),
    ],
)
def test_tee_and_redirects_choose_streams_per_slot(
    tmp_path: Path, tee: str, redirects: str, expected: list[str]
) -> None:
    screen = Screen(tmp_path, tee, redirects)
    for worker in (0, 1):
        screen.member(worker, worker)
        screen.write(worker, f"out{worker}\n")
        screen.write(worker, f"err{worker}\n", "stderr")
    assert [text.split("] ")[1] for text in screen.shown()] == expected


@pytest.mark.parametrize("text", ["4", "-1", "x", "", "0:1,0:2", "0:9", "0:1:2", "a:1"])
def test_invalid_stream_mask_error_names_the_option(text: str) -> None:
    with pytest.raises(UsageError, match="--tee"):
        parse_streams(text, "--tee")


def test_partial_line_is_held_until_complete_or_exit(screen: Screen) -> None:
    screen.member(0, 0)
    screen.write(0, "one, ")
    assert screen.shown() == []
    screen.write(0, "two\nthree\nfo")
    assert screen.shown() == ["[rank 0 | worker 0 | gen 0] one, two", "[rank 0 | worker 0 | gen 0] three"]
    screen.write(0, "ur")
    screen.console.ended(0, failed=False)
    assert screen.shown() == ["[rank 0 | worker 0 | gen 0] four"]


def test_long_line_is_shown_whole_and_an_overlong_one_is_split(screen: Screen) -> None:
    screen.member(0, 0)
    screen.write(0, "x" * 1_000_000 + "\n")
    assert [len(text) for text in screen.shown()] == [1_000_000 + len("[rank 0 | worker 0 | gen 0] ")]
    screen.write(0, "y" * (module.MAX_LINE_BYTES + 5))
    assert [text.count("y") for text in screen.shown()] == [module.MAX_LINE_BYTES]


def test_excess_backlog_is_skipped_with_a_notice(screen: Screen, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_BACKLOG_BYTES", 10)
    screen.member(0, 0)
    screen.write(0, "a" * 50 + "\nlast line\n")
    message, last = (text.split("] ")[1] for text in screen.shown())
    assert message.startswith("... 51 bytes skipped, see ") and last == "last line"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        (b"plain\r", "plain"),
        (b"\xff\xfe\x00tab\tstays", "\\xff\\xfe\\x00tab\tstays"),
        (b"10%\r50%\r100%", "100%"),
        ("déjà \x1b[31mred\x1b[0m".encode(), "déjà \x1b[31mred\x1b[0m"),
        (b"\x1b]0;title\x07 50%\x1b[A", r"\x1b]0;title\x07 50%"),
    ],
)
def test_arbitrary_bytes_are_rendered_as_one_line(line: bytes, text: str) -> None:
    assert readable(line) == text


def test_progress_bar_is_shown_before_its_line_ends(screen: Screen) -> None:
    screen.member(0, 0)
    screen.write(0, " 1%\r 2%\r 3%")
    assert screen.shown() == ["[rank 0 | worker 0 | gen 0]  2%"]
    screen.write(0, "\r 4%\r 5%")
    assert screen.shown() == []  # at most once per second
    screen.write(0, "\r100%\n")
    assert screen.shown() == ["[rank 0 | worker 0 | gen 0] 100%"]


def test_spare_warm_up_output_is_hidden(screen: Screen) -> None:
    screen.console.follow(3, 3)
    screen.write(3, "starting\n", "stderr")
    screen.console.hide(3)
    screen.write(3, "warming up\n", "stderr")
    assert screen.shown() == []
    screen.write(3, "still warm", "stderr")
    screen.console.promoted(3, 0, 1, fresh=False)
    screen.write(3, "now it counts\n", "stderr")
    assert screen.shown() == ["[rank 0 | worker 3 | gen 1] now it counts"]


def test_startup_output_is_shown_once_the_rank_is_known(screen: Screen) -> None:
    screen.console.follow(0, 0)
    screen.write(0, "import warning\n", "stderr")
    assert screen.shown() == []
    screen.console.promoted(0, 1, 0, fresh=True)
    assert screen.shown() == ["[rank 1 | worker 0 | gen 0] import warning"]


def test_output_is_shown_when_a_script_fails_before_init(screen: Screen) -> None:
    screen.console.follow(0, 0)
    screen.write(0, "ModuleNotFoundError: nope", "stderr")
    screen.console.ended(0, failed=True)
    assert screen.shown() == ["[worker 0] ModuleNotFoundError: nope"]


def test_held_output_is_shown_if_init_is_never_called(
    screen: Screen, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "HOLD_LIMIT_S", 0.0)
    for worker in (0, 1):
        screen.console.follow(worker, worker)
        screen.write(worker, "alone\n", "stderr")
    screen.console.on_hello(1)
    assert screen.shown() == ["[worker 0] alone"]


def test_lines_keep_the_generation_in_which_they_were_written(screen: Screen) -> None:
    screen.member(0, 0)
    screen.write(0, "before\n")
    screen.console.promoted(0, 0, 1, fresh=False)
    screen.write(0, "after\n")
    assert screen.shown() == ["[rank 0 | worker 0 | gen 0] before", "[rank 0 | worker 0 | gen 1] after"]


def test_fenced_worker_is_flushed_and_then_hidden(screen: Screen) -> None:
    screen.member(0, 0)
    screen.write(0, "last words")
    screen.console.hide(0)
    screen.write(0, "\nzombie\n")
    screen.console.ended(0, failed=True)
    assert screen.shown() == ["[rank 0 | worker 0 | gen 0] last words"]


def test_missing_log_file_is_ignored(screen: Screen) -> None:
    screen.member(0, 0)
    assert screen.shown() == []
    screen.console.ended(0, failed=True)
    screen.console.ended(5, failed=True)
    assert screen.shown() == []


def fields(line: ConsoleLine) -> tuple[Any, ...]:
    return line.stream, line.worker, line.rank, line.generation


def test_console_line_carries_stream_worker_rank_and_generation(screen: Screen) -> None:
    screen.member(4, 0, 2)
    screen.write(4, "x\n", "stderr")
    screen.console.poll()
    assert [fields(line) for line in screen.lines] == [("stderr", 4, 0, 2)]


def test_broken_pipe_does_not_stop_the_console(tmp_path: Path) -> None:
    attempted: list[str] = []

    def broken(line: ConsoleLine) -> None:
        attempted.append(line.text)
        raise BrokenPipeError

    screen = Screen(tmp_path)
    screen.console = WorkerConsole(broken, tmp_path, "0", "0")
    screen.member(0, 0)
    for text in ("one\ntwo\n", "three\n"):
        screen.write(0, text)
        screen.console.poll()
    assert attempted == [f"[rank 0 | worker 0 | gen 0] {word}" for word in ("one", "two", "three")]


def test_replacement_is_shown_if_its_warm_up_ends_before_the_console_catches_up(screen: Screen) -> None:
    screen.console.follow(7, 0, warms_up=True)
    screen.write(7, b"warming up\n" + WARM_UP_ENDED + b"\ntraining\n")
    screen.console.promoted(7, 0, 1, fresh=False)
    assert screen.shown() == ["[rank 0 | worker 7 | gen 1] training"]
