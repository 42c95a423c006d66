"""The other threads that run the user's code. One that waits for work is part of a snapshot, and any other is a problem.

A replacement's setup starts the same thread, which gets the captured variables while it waits at the same place.
"""

from __future__ import annotations

import contextlib
import itertools
import queue
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from types import FrameType
from typing import Any

from keepstep.transparent import cpython, sandbox
from keepstep.transparent.problems import Problem, RestoreError
from keepstep.transparent.snapshot.interpreter.stack import Stack
from keepstep.transparent.snapshot.kinds.base import Scope
from keepstep.transparent.snapshot.modules import is_user_namespace

_PREFIX, _SOURCE = "thread ", "<waits for>"
_WAITS = (queue.Queue.get.__code__, threading.Event.wait.__code__)
_CONDITION_WAIT = threading.Condition.wait.__code__
# How long threads get to become idle: before the first capture, and in a replacement or drill.
_START_S, _RESTORE_S, _POLL_S = 0.2, 30.0, 0.002
_FIX = (
    "Start it before training, and let it wait in one Queue.get() or Event.wait() during optimizer.step(). "
    "Prefetch with a DataLoader's workers."
)
# These only read tensors, which runs the user's code if it defines an operator or a tensor subclass.
_COPYING_THREADS = ("keepstep-mirror", "keepstep-transfer")

_repeated: set[int] = set()


@contextlib.contextmanager
def repeated_after_failure() -> Iterator[None]:
    """Leave the calling thread out of snapshots, because a replacement would run this block from its start."""
    _repeated.add(threading.get_ident())
    try:
        yield
    finally:
        _repeated.remove(threading.get_ident())


@dataclass(frozen=True, slots=True)
class _Wait:
    """A thread's wait for a queue or an event. It cannot end while another thread holds `condition`.

    Attributes:
        frames: Those from the outermost of the user's to the caller of `get` or `wait`.
        call: The frame of `get` or `wait`.
        blocked: The frame of `Condition.wait`, which was at instruction `offset`.
    """

    frames: list[FrameType]
    call: FrameType
    blocked: FrameType
    offset: int
    source: object
    condition: Any


def _user_frames(top: FrameType | None) -> list[FrameType]:
    """Return a thread's frames, starting with the outermost one that runs the user's code."""
    frames = []
    while top is not None:
        frames.append(top)
        top = top.f_back
    return list(itertools.dropwhile(lambda frame: not is_user_namespace(frame.f_globals), reversed(frames)))


def _wait_of(frames: list[FrameType]) -> _Wait | None:
    for depth, (call, blocked) in enumerate(itertools.pairwise(frames)):
        if blocked.f_code is _CONDITION_WAIT and call.f_code in _WAITS:
            offset, variables = blocked.f_lasti, blocked.f_locals
            condition = variables["self"]
            # Otherwise it has not yet released the lock, or has already been given work.
            if "saved_state" in variables and variables["waiter"] in condition._waiters:
                return _Wait(frames[:depth], call, blocked, offset, call.f_locals["self"], condition)
    return None


def _other_stacks() -> dict[int, list[FrameType]]:
    """Return the frames of the other threads in the user's code, in the order in which they were started."""
    left_out = {threading.get_ident(), *_repeated}
    tops = sys._current_frames()
    for ident in left_out | _repeated:
        tops.pop(ident, None)
    stacks = {ident: frames for ident, top in reversed(tops.items()) if (frames := _user_frames(top))}
    for thread in threading.enumerate() if stacks else ():
        if thread.ident is not None and thread.name.startswith(_COPYING_THREADS):
            stacks.pop(thread.ident, None)
    return stacks


def _poll(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline_s = time.monotonic() + timeout_s
    while not (holds := condition()) and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
    return holds


class HelperThreads:
    """Reads and writes the frames of idle threads. Use it on the training thread, with the collector paused."""

    def __init__(self, stack: Stack) -> None:
        self._stack = stack
        self._from_setup: list[threading.Thread] | None = None
        self._sites: dict[int, str | None] = {}  # where each first waited; None if that was in a loop in C
        self._restored: set[str] = set()
        # Of the last `read`: each thread's function, and the address of what each idle one waits for.
        self._functions: dict[int, str] = {}
        self._sources: dict[int, int] = {}

    def read(self) -> dict[str, Scope]:
        """Return the variables of the idle threads, without holding them: a signal handler may need their locks."""
        if self._from_setup is None:
            self._from_setup = threading.enumerate()
            _poll(lambda: all(map(_wait_of, _other_stacks().values())), _START_S)
        if self._restored and sandbox.active():  # a drill must not depend on timing
            _poll(lambda: self._restored <= self._idle().keys(), _RESTORE_S)
        roots, self._sources = {}, {}
        for label, (ident, wait) in self._idle().items():
            with contextlib.suppress(cpython.ThreadMovedError):
                scopes = self._stack.read(wait.frames, (wait.blocked, wait.offset))
                roots[label] = Scope("thread", {_SOURCE: wait.source, **scopes})
                self._sources[ident] = id(wait.source)
        return roots

    def problems(self, is_established: Callable[[int], bool]) -> list[Problem]:
        """Return the threads that the last `read` has not made restorable."""
        return [
            Problem(
                f"thread {next((other.name for other in threading.enumerate() if other.ident == ident), ident)}",
                f"it runs {function}() of the script, and only an idle thread of the script's setup can be copied",
                _FIX,
            )
            for ident, function in self._functions.items()
            if ident not in self._sources or not is_established(self._sources[ident])
        ]

    @contextlib.contextmanager
    def held(self, roots: Collection[str]) -> Iterator[None]:
        """Wait for the threads among a snapshot's `roots` to be idle, and keep them so. Raises RestoreError."""
        self._restored = {label for label in roots if label.startswith(_PREFIX)}

        def conditions() -> dict[str, Any]:
            return {label: wait.condition for label, (_, wait) in self._idle().items() if label in roots}

        def hold_all() -> bool:
            before = conditions()
            for condition in set(before.values()):
                locks.enter_context(condition)
            if not (is_held := before.keys() == self._restored and conditions() == before):
                locks.close()
            return is_held

        with contextlib.ExitStack() as locks:
            if self._restored and not _poll(hold_all, _RESTORE_S):
                raise RestoreError(f"the script's setup has left no idle {', '.join(sorted(self._restored))}")
            yield

    def write(self, roots: dict[str, Any]) -> None:
        """The inverse of `read`. Call it within `held`. Raises RestoreError."""
        idle = self._idle()
        for label in self._restored:
            wait, scopes = idle[label][1], roots[label].values
            if scopes[_SOURCE] is not wait.source:
                raise RestoreError(f"{label} waits for another object than in the snapshot")
            self._stack.write(wait.frames, scopes, keeps_old=True)

    def _idle(self) -> dict[str, tuple[int, _Wait]]:
        """Return the threads that wait where a replacement's would, by a label that is the same there."""
        stacks = _other_stacks()
        self._functions = {ident: frames[0].f_code.co_name for ident, frames in stacks.items()}
        from_setup = {thread.ident for thread in self._from_setup or () if stacks and thread.is_alive()}
        idle: dict[str, tuple[int, _Wait]] = {}
        for ident, frames in stacks.items():
            if ident not in from_setup or (wait := _wait_of(frames)) is None:
                continue
            if ident not in self._sites:
                self._note_site(ident, wait)
            if self._sites.get(ident) == (site := self._stack.site(wait.frames, merges_copies=True)):
                labels = (f"{_PREFIX}{self._functions[ident]}@{site[:8]}#{n}" for n in itertools.count())
                idle[next(label for label in labels if label not in idle)] = ident, wait
        return idle

    def _note_site(self, ident: int, wait: _Wait) -> None:
        if not wait.condition.acquire(blocking=False):
            return
        try:
            if wait.blocked.f_lasti == wait.offset:
                in_c = any(map(self._stack.waits_in_c, wait.frames, [*wait.frames[1:], wait.call]))
                self._sites[ident] = None if in_c else self._stack.site(wait.frames, merges_copies=True)
        finally:
            wait.condition.release()
