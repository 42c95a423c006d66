"""How this process was started, for the code that runs inside the script. Must not import torch."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from keepstep.core.launch import MODEL_AWARE, WARM_UP_BEGAN, WARM_UP_ENDED
from keepstep.transparent.process import script_environment
from keepstep.worker.process import mode, output
from keepstep.worker.session import rank_environment
from keepstep.worker.session.startup import spare_start


@dataclass(frozen=True, slots=True)
class Invocation:
    """The command, environment and working directory of this process before its script ran."""

    command: tuple[str, ...]
    environment: Mapping[str, str]
    directory: str


@dataclass(slots=True)
class _Launch:
    pid: int
    invocation: Invocation
    spare: bool
    logs: tuple[int, ...]  # until its warm-up ends, the worker's own descriptors of its log files
    standard_input: int | None = None  # the launcher's, which a spare must not consume until then


_launch: _Launch | None = None
#: The variables that the fork server's imports have changed. In a rank, the script's `import torch` does that.
variables_of_imports: dict[str, str | None] = {}


def begin(command: Sequence[str], *, spare: bool = False) -> None:
    """Note that this process is about to run `command` as a worker."""
    global _launch
    output.tolerate_full_disk()
    output.reserve_log()
    script_environment.note_launch()
    invocation = Invocation(tuple(command), dict(os.environ), os.getcwd())
    _launch = _Launch(os.getpid(), invocation, spare, (os.dup(1), os.dup(2)) if spare else ())
    change_variables(variables_of_imports)
    if spare:
        _launch.standard_input = os.dup(0)
        with open(os.devnull, "rb") as empty:
            os.dup2(empty.fileno(), 0)


def change_variables(changes: Mapping[str, str | None]) -> None:
    """Set environment variables, and remove those whose value is None."""
    for name, value in changes.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def applies() -> bool:
    """Whether transparent mode applies. It does not in a child process, or after `keepstep.init()`."""
    return _launch is not None and _launch.pid == os.getpid() and mode.chosen() != MODEL_AWARE


def is_spare() -> bool:
    """Whether this process was started in the sandbox, to replace a rank of a running job."""
    return _launch is not None and _launch.spare


def original() -> Invocation:
    """Return how this process was started."""
    assert _launch is not None
    invocation = _launch.invocation
    return replace(invocation, environment={**invocation.environment, **spare_start.assigned_variables})


def await_rank() -> None:
    """Choose transparent mode, and block until the rank variables are final."""
    mode.choose_transparent()
    rank_environment.await_final()


def report_unavailable(why: str) -> None:
    """Tell the controller that the script calls `init_process_group` but cannot run in transparent mode."""
    spare_start.report_unprotected(f"transparent mode is unavailable: {why}")


def begin_warm_up() -> None:
    """Mark the place in a resuming rank's logs from which the console hides them. A spare's start hidden."""
    if _launch is not None:
        _launch.logs = (os.dup(1), os.dup(2))
        _mark(_launch.logs, WARM_UP_BEGAN)


def end_warm_up() -> None:
    """Mark the place in a replacement's logs from which the console shows them, and give it the launcher's input."""
    if _launch is None:
        return
    if _launch.standard_input is not None:
        os.dup2(_launch.standard_input, 0)
        os.close(_launch.standard_input)
        _launch.standard_input = None
    logs, _launch.logs = _launch.logs, ()
    _mark(logs, b"\n" + WARM_UP_ENDED, closes=True)


def _mark(logs: Sequence[int], line: bytes, *, closes: bool = False) -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()
    for name, descriptor in zip(("stdout", "stderr"), logs, strict=False):
        output.write_mark(name, descriptor, line + b"\n", closes=closes)
