"""The other threads that run the user's code. One that waits for work is part of a snapshot, and any other is a problem.

A replacement's setup starts the same thread, which gets the captured variables while it waits at the same place.
`thread_survey` judges the threads of libraries.
"""

from __future__ import annotations

import contextlib
import inspect
import itertools
import queue
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from types import CodeType, FrameType
from typing import Any

from keepstep import clock
from keepstep.transparent import sandbox
from keepstep.transparent.problems import Problem, RestoreError
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.interpreter.stack import Stack
from keepstep.transparent.snapshot.interpreter.thread_effects import is_searched
from keepstep.transparent.snapshot.interpreter.thread_survey import (
    ThreadSurvey,
    relevant_frames,
    wake_consumers,
)
from keepstep.transparent.snapshot.kinds.base import Scope
from keepstep.transparent.snapshot.modules import is_user_namespace
from keepstep.transparent.snapshot.walker import HeapWalker
from keepstep.worker.process.timers.patches import is_patch_frame

_PREFIX, _SOURCE = "thread ", "<waits for>"
_WAITS = (inspect.unwrap(queue.Queue.get).__code__, inspect.unwrap(threading.Event.wait).__code__)
_PUT = queue.Queue.put.__code__
_CONDITION_WAIT = threading.Condition.wait.__code__
# How long threads get to become idle: before the first capture, and in a replacement or drill.
_START_S, _RESTORE_S, _POLL_S = 0.2, 30.0, 0.002
_LEFTOVER_S = 2.0  # for a warm-up's thread to end, if it had ended on the lost rank
_FIX = (
    "Start it before training, and let it wait in one Queue.get() or Event.wait() during optimizer.step(). "
    "Prefetch with a DataLoader's workers, or in a loader that has state_dict() and load_state_dict()."
)
# Keepstep's threads run the user's code only to read a tensor subclass, to finalize an object, or for a collective's
# callback, which the commit point waits for.
_OWN_THREADS = "keepstep-"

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


def _user_frames(frames: list[FrameType]) -> list[FrameType]:
    """Return a thread's frames, starting with the outermost one that runs the user's code."""
    return list(itertools.dropwhile(lambda frame: not is_user_namespace(frame.f_globals), frames))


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
    """Return the other threads' frames, outermost first, in the order in which the threads were started."""
    left_out = {threading.get_ident(), *_repeated}
    tops = sys._current_frames()
    left_out.update(
        thread.ident or 0 for thread in threading.enumerate() if thread.name.startswith(_OWN_THREADS)
    )
    for ident in left_out | _repeated:
        tops.pop(ident, None)
    return {ident: _frames_up_to(top) for ident, top in reversed(tops.items())}


def _frames_up_to(top: FrameType | None) -> list[FrameType]:
    frames = []
    while top is not None:
        if not is_patch_frame(top):
            frames.append(top)
        top = top.f_back
    return frames[::-1]


def _user_stacks() -> dict[int, list[FrameType]]:
    stacks = _other_stacks()
    for ident in HelperThreads.loaders.threads(with_rule=True):
        stacks.pop(ident, None)
    return {ident: frames for ident, stack in stacks.items() if (frames := _user_frames(stack))}


def _is_scripts_own(stack: list[FrameType]) -> bool:
    """Return whether a thread has entered the user's code before any library's."""
    first = next((frame for frame in stack if is_searched(frame.f_globals)), None)
    return first is not None and is_user_namespace(first.f_globals)


def are_waiting(idents: set[int]) -> bool:
    """Return whether each of these threads has ended, or waits for a queue, an event or a pool's next task."""
    stacks = [stack for ident, stack in _other_stacks().items() if ident in idents]
    return all(stack[-1].f_code is _CONDITION_WAIT or not relevant_frames(stack) for stack in stacks)


def _poll(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline_s = clock.running_s() + timeout_s
    while not (holds := condition()) and clock.running_s() < deadline_s:
        time.sleep(_POLL_S)
    return holds


class LoaderThreads:
    """The loaders that have threads, and that a rule can restore through their own methods. This base knows none."""

    def prepare(self) -> list[object]:
        """Before a walk: return the objects to which that rule applies. It may run their code."""
        return []

    def rebuilds(self, thread: threading.Thread | None, find_path: Callable[[], str]) -> bool:
        """Return whether a restore of a thread's source builds the object at that path again."""
        return False

    def threads(self, *, with_rule: bool) -> set[int]:
        """Return the threads of the loaders to which the rule applies, or those of the others."""
        return set()

    def apply_rule(self, idents: Collection[int]) -> bool:
        """Apply the rule to a loader that has one of these threads. Return whether there was one."""
        return False

    def follow(self, image: Image) -> None:
        """Apply the rule to the same classes as the process that has captured `image`, until `end_restore`."""

    def end_restore(self) -> None:
        """Let this process choose the classes again."""


class HelperThreads:
    """Reads and writes the frames of idle threads. Use it on the training thread, with the collector paused."""

    loaders = LoaderThreads()

    def __init__(self, stack: Stack) -> None:
        self._stack = stack
        self._from_setup: list[threading.Thread] | None = None
        self._sites: dict[int, str | None] = {}  # where each first waited; None if that was in a loop in C
        self._restored: set[str] = set()
        # Of the last `read`: each thread's function, and the address of what each idle one waits for.
        self._functions: dict[int, str] = {}
        self._sources: dict[int, int] = {}
        self._codes: set[CodeType] = set()  # of the frames that have been read
        self._survey = ThreadSurvey()

    def read(self) -> dict[str, Scope]:
        """Return the variables of the idle threads, without holding them: a signal handler may need their locks."""
        if self._from_setup is None:
            self._from_setup = threading.enumerate()
            _poll(lambda: all(map(_wait_of, _user_stacks().values())), _START_S)
        if self._restored and sandbox.active():  # a drill must not depend on timing
            _poll(lambda: self._restored <= self._idle().keys(), _RESTORE_S)
        roots, self._sources = {}, {}
        for label, (ident, wait) in self._idle().items():
            with contextlib.suppress(cpython.ThreadMovedError):
                scopes = self._stack.read(wait.frames, (wait.blocked, wait.offset))
                roots[label] = Scope("thread", {_SOURCE: wait.source, **scopes})
                self._sources[ident] = id(wait.source)
                self._codes.update(frame.f_code for frame in wait.frames)
        return roots

    def survey(self, walker: HeapWalker, root: int) -> tuple[str, ...]:
        """After a walk: examine the threads that `read` does not cover, and return the omissions that they cause."""
        stacks = _other_stacks()
        for ident in self._functions.keys() & stacks.keys():
            # The script's own thread is restored or reported already. But a prefetcher stays a problem after its end.
            is_feeding = ident not in self._sites and any(frame.f_code is _PUT for frame in stacks[ident])
            if _is_scripts_own(stacks[ident]) and not is_feeding:
                del stacks[ident]
        self._survey.loader_threads = self.loaders.threads(with_rule=True)
        self._survey.rebuilds = self.loaders.rebuilds
        self._survey.update(walker, root, stacks, self._codes, self._from_setup or ())
        return self._survey.omissions

    def prepare_loaders(self, walker: HeapWalker) -> None:
        """Call before each walk."""
        objects = self.loaders.prepare()
        self._survey.loader_objects = set(map(id, objects))
        if copied := {id(obj) for obj in objects if walker.kind_at(obj) not in (None, "rule")}:
            walker.invalidate(copied)
            self._survey.forget(self.loaders.threads(with_rule=True))

    def apply_rule_to_loaders(self, walker: HeapWalker, root: int) -> bool:
        """After a walk: return whether a loader whose threads keep it from being copied has got a rule."""
        if not self.loaders.threads(with_rule=False):
            return False
        self.survey(walker, root)
        busy = self._functions.keys() - self._sources.keys()
        return self.loaders.apply_rule({*busy, *self._survey.prefetching, *self._survey.changing})

    def await_loaders(self, image: Image) -> None:
        """Before a restore: let the warm-up's loaders fill their queues, since loading a state may stop no thread."""
        idents = self.loaders.threads(with_rule=True)
        self.loaders.follow(image)
        idents |= self.loaders.threads(with_rule=True)
        _poll(lambda: are_waiting(idents), _LEFTOVER_S)

    def problems(self, is_established: Callable[[int], bool]) -> list[Problem]:
        """Return the threads that the last `read` has not made restorable."""
        stacks = _other_stacks() if self._survey.prefetching else {}
        # The script's own prefetcher is reported as a thread while it runs. A library's is reported as a loader, even
        # while it is in the user's dataset.
        own = {ident for ident in self._functions if _is_scripts_own(stacks.get(ident, []))}
        repeated = [self._survey.prefetching.get(ident) for ident in own]
        loaders = [problem for problem in self._survey.problems() if problem not in repeated]
        return loaders + [
            Problem(
                f"thread {next((other.name for other in threading.enumerate() if other.ident == ident), ident)}",
                f"it runs {function}() of the script, and only an idle thread of the script's setup can be copied",
                _FIX,
            )
            for ident, function in self._functions.items()
            if ident not in self._sources or not is_established(self._sources[ident])
            if ident in own or ident not in self._survey.prefetching
        ]

    def await_leftovers(self, omissions: Collection[str]) -> list[str]:
        """Wait for the warm-up's threads that had ended on the lost rank, and return a reason for each that has not.

        They would change the restored objects. Call it within `held`, before anything is restored.

        Args:
            omissions: Those of the snapshot. They name the threads that still ran.
        """
        restored = {ident for label, (ident, _) in self._idle().items() if label in self._restored}
        reasons = {
            ident: f"the warm-up has left a thread in {function}() of the script, which had ended on the lost rank"
            for ident, function in self._functions.items()
            if ident not in restored
        }
        reasons |= {
            ident: reason for ident, reason in self._survey.changing.items() if reason not in omissions
        }
        reasons |= {
            ident: f"{found.path}: {found.reason}" for ident, found in self._survey.prefetching.items()
        }

        def running() -> list[str]:
            stacks = _other_stacks()
            return [reason for ident, reason in reasons.items() if relevant_frames(stacks.get(ident, []))]

        _poll(lambda: not running(), _LEFTOVER_S)
        return running()

    @contextlib.contextmanager
    def held(self, roots: Collection[str], walker: HeapWalker) -> Iterator[None]:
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
        self._survey.expire()
        wake_consumers([stack for stack in _other_stacks().values() if not _user_frames(stack)], walker)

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
        stacks = _user_stacks()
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
