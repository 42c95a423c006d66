"""Follows the workers' log files and prints complete lines with a prefix.

Which workers are shown depends on their role in the current generation. Workers never block on the console.
"""

from __future__ import annotations

import enum
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from keepstep.agent.config import AgentConfig, ConsoleLine
from keepstep.agent.workers.log_files import STREAMS, log_path
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import WorkerProcess
from keepstep.core.actions import Announce
from keepstep.core.launch import CHANGE_PREFIX, WARM_UP_BEGAN, WARM_UP_ENDED
from keepstep.errors import REFUSED, UsageError
from keepstep.escaping import for_script_output
from keepstep.inputs.redaction import Redactor
from keepstep.system.event_loop import LoopFileThread
from keepstep.wire.messages import JobSpec

# Show held output after this long, or a script that never calls init() would print nothing.
HOLD_LIMIT_S = 10.0
# A larger backlog is skipped on the console but stays in the file.
MAX_BACKLOG_BYTES = 8 << 20
FAILED_WARM_UP_LINES = 60
MAX_LINE_BYTES = 2 << 20
# How often to print a progress bar that redraws its line with carriage returns.
BAR_INTERVAL_S = 1.0
HIDDEN_STDOUT = (
    "keepstep: this rank prints to stdout, but only rank 0's is shown: use --tee 1 or keepstep logs"
)
WAITS_FOR_INPUT = "keepstep: this rank waits for the launcher's input, and does not count as hung meanwhile"
PROMPT_CONTEXT_BYTES = 1024  # of a hidden stdout, shown once its rank waits for input

_REFUSED = REFUSED.encode()
_STDOUT, _STDERR = 1, 2
_MASK_OF = {"stdout": _STDOUT, "stderr": _STDERR}

log = logging.getLogger(__name__)


def parse_streams(text: str, option: str) -> Callable[[int], int]:
    """Parse torchrun's -t or -r value into slot -> mask (1 stdout, 2 stderr, 3 both). Raises UsageError."""
    try:
        if ":" not in text:
            mask = _mask(text)
            return lambda slot: mask
        masks: dict[int, int] = {}
        for part in text.split(","):
            slot, mask_text = part.split(":")
            if int(slot) in masks:
                raise ValueError
            masks[int(slot)] = _mask(mask_text)
        return lambda slot: masks.get(slot, 0)
    except ValueError:
        raise UsageError(f"{option} {text!r} must be 0, 1, 2, 3, or a list such as 0:3,1:2") from None


def _mask(text: str) -> int:
    mask = int(text)
    if not 0 <= mask <= 3:
        raise ValueError
    return mask


class _Visibility(enum.Enum):
    """Whether a worker's output is printed."""

    HELD = enum.auto()  # starting: not yet known to be a rank or a spare
    SHOWN = enum.auto()
    HIDDEN = enum.auto()  # a spare or a fenced worker: log file only


class _Tail:
    """Reads complete lines from a growing file."""

    def __init__(self, path: Path, *, warms_up: bool = False) -> None:
        self._path = path
        self._warming_up = warms_up
        self._hidden: deque[bytes] | None = None  # the last lines of a resuming rank's warm-up
        self._name = str(path)
        self._offset = 0
        self._partial = bytearray()
        self._bar_s = 0.0
        self._is_failing = False

    def skip(self) -> None:
        """Skip to the current end of the file, unless a warm-up is hidden. On slow storage, it may have ended."""
        if self._warming_up:
            return
        self._partial.clear()
        self._offset = self._size()

    def show_last(self, size_bytes: int) -> None:
        """Continue this far before the current end of the file."""
        self._warming_up = False
        self.skip()
        self._offset = max(0, self._offset - size_bytes)

    def lines(self) -> Iterator[bytes]:
        """Yield the new complete lines without line endings, except a warm-up's. A partial line is buffered."""
        if self._warming_up and self._size() - self._offset > MAX_BACKLOG_BYTES:
            self._warming_up = False  # its end may be among the skipped bytes
        for line in self._all_lines():
            if line == WARM_UP_BEGAN:
                self._warming_up, self._hidden = True, deque(maxlen=FAILED_WARM_UP_LINES)
            elif line == WARM_UP_ENDED:
                self._warming_up, self._hidden = False, None
            elif line.startswith(CHANGE_PREFIX):
                continue
            elif not self._warming_up:
                yield line
            elif self._hidden is not None:
                self._hidden.append(line)

    def hidden(self) -> list[bytes]:
        """Return the end of a resuming rank's unfinished warm-up, which tells why it has failed."""
        return list(self._hidden or ())

    def _all_lines(self) -> Iterator[bytes]:
        size = self._size()
        if size - self._offset > MAX_BACKLOG_BYTES:
            skipped = size - self._offset - MAX_BACKLOG_BYTES
            self._offset += skipped
            self._partial.clear()
            yield f"... {skipped} bytes skipped, see {self._path} ...".encode()
        if size > self._offset:
            data = self._read(size)
            self._offset += len(data)
            *whole, rest = (bytes(self._partial) + data).split(b"\n")
            self._partial = bytearray(rest)
            yield from whole
        yield from self._overlong()

    def rest(self) -> Iterator[bytes]:
        """Yield the buffered partial line, if any. Call this when no more output will follow."""
        if self._partial and not self._warming_up:
            yield bytes(self._partial)
            self._partial.clear()

    def _overlong(self) -> Iterator[bytes]:
        while len(self._partial) > MAX_LINE_BYTES:
            yield bytes(self._partial[:MAX_LINE_BYTES])
            del self._partial[:MAX_LINE_BYTES]
        drawn = self._partial.rfind(b"\r")
        if drawn > 0 and time.monotonic() - self._bar_s > BAR_INTERVAL_S:
            self._bar_s = time.monotonic()
            yield bytes(self._partial[:drawn])
            del self._partial[: drawn + 1]

    def _read(self, size: int) -> bytes:
        try:
            with self._path.open("rb") as file:
                file.seek(self._offset)
                data = file.read(size - self._offset)
        except OSError as error:  # a deleted log file must not stop the job
            if not self._is_failing:
                log.warning("cannot read a worker's log: %s", error)
            self._is_failing = True
            return b""
        self._is_failing = False
        return data

    def _size(self) -> int:
        try:
            return os.stat(self._name).st_size  # hot path: avoid Path
        except OSError:
            return self._offset


@dataclass(slots=True)
class _Followed:
    worker: int
    slot: int
    tails: dict[str, _Tail]
    waits_for_input: Callable[[], bool]
    is_interactive: bool = False  # it has waited for input, so its stdout is shown
    show: _Visibility = _Visibility.HELD
    initialized: bool = False
    rank: int | None = None
    generation: int | None = None
    started_s: float = field(default_factory=time.monotonic)


class WorkerConsole:
    """Prints the output of this node's workers: by default, rank 0's stdout and every rank's stderr.

    As in torchrun, `redirects` hides streams and `tee` shows them, per slot. Raises UsageError if either is
    malformed.
    """

    def __init__(
        self,
        sink: Callable[[ConsoleLine], None],
        run_dir: Path,
        tee: str,
        redirects: str,
        redactor: Redactor | None = None,
    ) -> None:
        self._sink = sink
        self._redactor = redactor or Redactor()
        self._run_dir = run_dir
        self._tee = parse_streams(tee, "--tee")
        self._redirects = parse_streams(redirects, "--redirects")
        self._followed: dict[int, _Followed] = {}
        self._notice_due = (tee, redirects) == ("0", "0")

    def follow(
        self,
        worker: int,
        slot: int,
        *,
        from_now: bool = False,
        warms_up: bool = False,
        waits_for_input: Callable[[], bool] = lambda: False,
    ) -> None:
        """Follow a worker, holding its output until its role is known.

        `from_now` skips existing output. `warms_up` hides the output that precedes `WARM_UP_ENDED`, in which a
        replacement repeats the start of the script.
        """
        tails = {
            stream: _Tail(log_path(self._run_dir, worker, stream), warms_up=warms_up) for stream in STREAMS
        }
        if from_now:
            for tail in tails.values():
                tail.skip()
        self._followed[worker] = _Followed(worker, slot, tails, waits_for_input)

    def on_hello(self, worker: int) -> None:
        """Note that a worker has called init(), so its role will be known soon."""
        if (followed := self._followed.get(worker)) is not None:
            followed.initialized = True

    def promoted(self, worker: int, rank: int | None, generation: int, *, fresh: bool) -> None:
        """Show a worker that now has a rank. If the generation is `fresh`, show its startup output too."""
        followed = self._followed.get(worker)
        if followed is None:
            return
        if followed.show is not _Visibility.HELD:
            self._flush(followed)
        elif not fresh:
            self._skip(followed)
        followed.rank, followed.generation, followed.show = rank, generation, _Visibility.SHOWN

    def hide(self, worker: int) -> None:
        """Stop showing a worker that is fenced, or a spare that may warm up."""
        followed = self._followed.get(worker)
        if followed is not None and followed.show is not _Visibility.HIDDEN:
            if followed.show is _Visibility.SHOWN:
                self._flush(followed)
                self._rest(followed)
            followed.show = _Visibility.HIDDEN

    def ended(self, worker: int, *, failed: bool) -> None:
        """Flush an exited worker's output, including a partial line. Held output is shown only if it failed."""
        followed = self._followed.pop(worker, None)
        if followed is None:
            return
        if followed.show is _Visibility.HELD and failed:
            followed.show = _Visibility.SHOWN
        self._flush(followed)
        if failed and followed.show is _Visibility.SHOWN and self._wanted(followed, "stderr"):
            for line in followed.tails["stderr"].hidden():
                self._emit(followed, "stderr", line)
        self._rest(followed)

    def poll(self) -> None:
        """Print new output."""
        for followed in list(self._followed.values()):
            if (
                followed.show is _Visibility.HELD
                and not followed.initialized
                and time.monotonic() - followed.started_s > HOLD_LIMIT_S
            ):
                followed.show = _Visibility.SHOWN
            if followed.show is _Visibility.SHOWN:
                if followed.waits_for_input():
                    self._show_prompt(followed)
                else:
                    self._show_new(followed)

    def _show_prompt(self, followed: _Followed) -> None:
        """Print all output of a worker that waits for input. A prompt is no complete line."""
        if not followed.is_interactive:
            if not self._wanted(followed, "stdout"):
                followed.tails["stdout"].show_last(PROMPT_CONTEXT_BYTES)
            followed.is_interactive = True
            self._emit(followed, "stderr", WAITS_FOR_INPUT.encode())
        self._show_new(followed)
        self._rest(followed)

    def _flush(self, followed: _Followed) -> None:
        """Before a role change, print pending output and skip the output that is hidden."""
        if followed.show is _Visibility.HIDDEN:
            self._skip(followed)
        elif followed.show is _Visibility.SHOWN:
            self._show_new(followed)
            for stream, tail in followed.tails.items():
                if not self._wanted(followed, stream):
                    tail.skip()

    def _show_new(self, followed: _Followed) -> None:
        for stream, tail in followed.tails.items():
            if self._wanted(followed, stream):
                for line in tail.lines():
                    self._emit(followed, stream, line)
            elif self._notice_due and followed.rank is not None and any(map(bytes.strip, tail.lines())):
                self._notice_due = False
                self._emit(followed, "stderr", HIDDEN_STDOUT.encode())

    def _skip(self, followed: _Followed) -> None:
        for tail in followed.tails.values():
            tail.skip()

    def _rest(self, followed: _Followed) -> None:
        if followed.show is _Visibility.SHOWN:
            for stream, tail in followed.tails.items():
                for line in tail.rest():
                    self._emit(followed, stream, line)

    def _wanted(self, followed: _Followed, stream: str) -> bool:
        bit = _MASK_OF[stream]
        if self._tee(followed.slot) & bit:
            return True
        by_default = stream == "stderr" or followed.rank == 0 or followed.is_interactive
        return by_default and not self._redirects(followed.slot) & bit

    def _emit(self, followed: _Followed, stream: str, line: bytes) -> None:
        if line.startswith(_REFUSED):
            return
        if (
            stream == "stderr"
        ):  # an error may quote a secret by accident, whereas stdout is the script's product
            line = self._redactor.clean_known(line)
        prefix = f"worker {followed.worker}"
        if followed.rank is not None:
            prefix = f"rank {followed.rank} | {prefix} | gen {followed.generation}"
        shown = ConsoleLine(
            text=f"[{prefix}] {readable(line)}",
            stream=stream,
            worker=followed.worker,
            rank=followed.rank,
            generation=followed.generation,
        )
        try:
            self._sink(shown)
        except OSError as error:  # the console's reader is gone; the log files are still complete
            log.debug("cannot print a log line: %s", error)


def readable(line: bytes) -> str:
    """Decode a line for display, keeping colours and a progress bar's last state, and escaping control bytes."""
    drawn = line.rstrip(b"\r").rpartition(b"\r")[2]
    return for_script_output(drawn.decode("utf-8", "backslashreplace"))


class ConsoleRouter:
    """Applies worker and generation changes to the console, if there is one. Call `open` before starting
    workers.
    """

    def __init__(
        self, config: AgentConfig, announcements: AnnouncedMembership, thread: LoopFileThread
    ) -> None:
        self._thread = thread
        self._config = config
        self._announcements = announcements
        self._console: WorkerConsole | None = None

    def open(self, spec: JobSpec, run_dir: Path, redactor: Redactor) -> None:
        """Create the console if configured. Raises UsageError if the job's -t or -r value is malformed."""
        if self._config.console is not None:
            self._console = WorkerConsole(self._config.console, run_dir, spec.tee, spec.redirects, redactor)

    def poll(self) -> None:
        """Print new output. Unlike the other methods, call it on the thread."""
        if self._console is not None:
            self._console.poll()

    def follow(self, worker: WorkerProcess, rank: int | None = None, *, warms_up: bool = False) -> None:
        """Follow a new worker. If it has a rank, show its output from the first line."""
        if self._console is not None:
            self._thread.run(
                partial(
                    self._console.follow,
                    worker.number,
                    worker.slot,
                    warms_up=warms_up,
                    waits_for_input=worker.waits_for_input,
                )
            )
            if rank is not None:
                self._thread.run(partial(self._console.promoted, worker.number, rank, 0, fresh=True))

    def adopt(self, worker: WorkerProcess) -> None:
        """Follow an adopted worker from its current position."""
        if self._console is not None:
            self._thread.run(partial(self._console.follow, worker.number, worker.slot, from_now=True))
            if self._announcements.newest is not None:
                self.announced(worker.number, self._announcements.newest)

    def announced(self, worker: int, announce: Announce) -> None:
        """Update a worker's prefix. Call this before it receives the generation, so older output keeps the
        old one.
        """
        if self._console is None:
            return
        generation = announce.generation
        if worker in generation.members:
            rank = generation.rank_of(worker)
            self._thread.run(
                partial(self._console.promoted, worker, rank, generation.number, fresh=generation.fresh)
            )
        elif self._announcements.has_been_member(worker):
            self._thread.run(partial(self._console.hide, worker))

    def hide(self, worker: int) -> None:
        """Hide a spare's output."""
        if self._console is not None:
            self._thread.run(partial(self._console.hide, worker))

    def on_hello(self, worker: int) -> None:
        """Note that a worker has called init()."""
        if self._console is not None:
            self._thread.run(partial(self._console.on_hello, worker))

    def ended(self, worker: int, *, failed: bool) -> None:
        """Flush the output of a worker that has exited."""
        if self._console is not None:
            self._thread.run(partial(self._console.ended, worker, failed=failed))
