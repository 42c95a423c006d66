"""A target that prepares itself stands back: it must not take the processor from those who train.

It lowers its priority where it may raise it again, which the kernel allows to few; elsewhere it keeps to one core.
Threads and processes inherit either, so whatever it has started meanwhile comes forward with it. Where Linux shares
the processor among sessions first (sched(7), autogroup), a priority counts within its own session only: every worker
has one, whose weight anybody may lower and restore.

Threads that take the core from nobody when they wake (sched(7), SCHED_BATCH), with the same share of it as ever.

gloo's threads wake each other many times in one collective. Where every core is busy, a step is shorter when whoever
wakes another may finish first; where one is idle, the woken thread goes there anyway.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

BACK = 5  # a third of the weight of those who train: where cores are few it must still get ready
AUTOGROUP = Path("/proc/self/autogroup")
INSISTS_S, PAUSE_S = (
    10.0,
    0.05,
)  # the kernel takes such a word from ordinary users ten times a second, of all together
PASSES = 5  # over all threads: one that starts another may be found before that one


class _Bound(NamedTuple):
    """A property of each thread, by thread id, and its value before and meanwhile."""

    read: Callable[[int], Any]
    write: Callable[[int, Any], None]
    before: Any
    meanwhile: Any


_bound: _Bound | None = None
_weight = 0  # of the session, as it should be: a nice value


def step_back() -> None:
    """This process and its children yield to others from now on."""
    global _bound
    if _bound is None:
        _bound = _lower_priority() if _may_come_forward() else _one_core()
        _change(_bound, _bound.before, _bound.meanwhile)
        _weigh_session(BACK)


def step_forward() -> None:
    """As it was before `step_back`, whatever has been started since."""
    global _bound
    bound, _bound = _bound, None
    if bound is not None:
        _change(bound, bound.meanwhile, bound.before)
        _weigh_session(0)


def _weigh_session(nice: int) -> None:
    """At once or, where the kernel wants a pause first, a moment later; nobody waits for it."""
    global _weight
    if os.getsid(0) == os.getpid():  # else it is not this worker's own
        _weight = nice
        if not _written(nice):
            threading.Thread(target=_insist, args=(nice,), name="keepstep-niceness", daemon=True).start()


def _written(nice: int) -> bool:
    try:
        AUTOGROUP.write_text(str(nice))
    except BlockingIOError:
        return False
    except OSError:
        pass  # this kernel has no such thing
    return True


def _insist(nice: int) -> None:
    until_s = time.monotonic() + INSISTS_S
    while _weight == nice and time.monotonic() < until_s:
        time.sleep(PAUSE_S)
        if _written(nice):
            return


def _lower_priority() -> _Bound:
    before = os.getpriority(os.PRIO_PROCESS, 0)
    read, write = partial(os.getpriority, os.PRIO_PROCESS), partial(os.setpriority, os.PRIO_PROCESS)
    return _Bound(read, write, before, min(before + BACK, 19))


def _one_core() -> _Bound:
    cores = os.sched_getaffinity(0)
    return _Bound(os.sched_getaffinity, os.sched_setaffinity, cores, {max(cores)})


def _may_come_forward() -> bool:
    """Found out on a thread of its own, since a thread's priority is its own."""
    allowed = [False]

    def attempt() -> None:
        before = os.getpriority(os.PRIO_PROCESS, 0)
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, 0, min(before + 1, 19))
            os.setpriority(os.PRIO_PROCESS, 0, before)
            allowed[0] = True

    thread = threading.Thread(target=attempt, name="keepstep-niceness")
    thread.start()
    thread.join()
    return allowed[0]


def _change(bound: _Bound, old: Any, new: Any) -> None:
    """Who has another value than `old` has it for reasons of its own."""
    for _ in range(PASSES if old != new else 0):
        changed = False
        for thread in _threads("self"):
            with contextlib.suppress(OSError):  # it has ended
                if bound.read(thread) == old:
                    bound.write(thread, new)
                    changed = True
        if not changed:
            return


def _threads(process: str) -> Iterator[int]:
    """The threads of a process and of all its descendants."""
    with contextlib.suppress(OSError):
        for task in list(Path("/proc", process, "task").iterdir()):
            yield int(task.name)
            for child in (task / "children").read_text().split():
                yield from _threads(child)


@contextlib.contextmanager
def batch_threads() -> Iterator[None]:
    """Threads that the caller starts in here are such, by inheritance. A policy that the user has chosen stays."""
    with contextlib.ExitStack() as back:
        with contextlib.suppress(OSError):  # a sandbox may forbid it
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                back.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield
