"""`script_timers`: the timers that the script has set, and the clock that they follow.

    Kind      Which timers                                    During a hold     In a replacement
    Limit     Those of the setup that the first step has      Counts, but does  Due at the same moment
              left alone, unless they end the process         not fire
    Watchdog  All others                                      Does not count    Has the time that was left

A timer that ends the process is a watchdog even if no step has touched it, because the script may set it anew only
once per epoch. It does less harm late than early.

Nothing runs in a step for a script without timers. With one, a thread asks a few times a second whether the process is held.
"""

from __future__ import annotations

import contextlib
import enum
import math
import os
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from time import monotonic
from time import time as wall_s
from typing import Any, NamedTuple

_POLL_S = 0.1
_SETTLED_COMMITS = 2  # a whole step lies between two commit points
_start_thread = threading.Thread.start  # a patch would take the thread for one of the script's

#: Each timer's `StoredTimer` as a list, by a name that is the same in a replacement.
StoredTimers = Mapping[str, Sequence[Any]]


class TimerHold(enum.IntEnum):
    """The timers that must not fire now."""

    NONE = 0
    # In a step that a recovery repeats, a limit would make the script take another path than the first time.
    LIMITS = 1
    ALL = 2


class TimerState(enum.StrEnum):
    """The stages of a timer. Checkpoints store these values."""

    RUNNING = "running"
    FIRED = "fired"
    CANCELED = "canceled"


class StoredTimer(NamedTuple):
    """A timer at a commit point. It is stored as a list, in this order."""

    state: str
    left_s: float
    limit_wall_s: float | None  # None for a watchdog
    duration_s: float
    interval_s: float
    is_from_setup: bool
    has_handler: bool


class ScriptTimer:
    """A timer that runs from now on. This base is that of a waiting thread. Hold the table's lock to change it."""

    has_handler = False
    polls = False  # whether it fires regularly, only to look at the script's progress

    def __init__(self, duration_s: float, *, interval_s: float = 0.0, is_fatal: bool = False) -> None:
        self.state = TimerState.RUNNING if duration_s else TimerState.CANCELED
        self.duration_s = duration_s
        self.interval_s = interval_s
        self.is_from_setup = script_timers.is_in_setup
        self.is_limit = False
        self.first_due_s = monotonic() + duration_s
        self._is_fatal = is_fatal
        self._due_s = self._now_s() + duration_s

    @property
    def is_fatal(self) -> bool:
        """Whether it ends the process or interrupts the script when it fires."""
        return self._is_fatal

    @property
    def is_paused(self) -> bool:
        return script_timers.hold >= (TimerHold.LIMITS if self.is_limit else TimerHold.ALL)

    @property
    def left_s(self) -> float:
        """The time until it is due, which is negative for a limit that a hold has delayed."""
        return self._due_s - self._now_s()

    @property
    def guards_steps(self) -> bool:
        """Whether it is a running watchdog that a slow step would fire."""
        is_periodic = self.polls or self.interval_s > 0
        return self.state is TimerState.RUNNING and not (self.is_limit or is_periodic)

    def set_left(self, left_s: float) -> None:
        self._due_s = self._now_s() + left_s

    def arm(self) -> None:
        """Start a timer that native code runs, unless it is running."""

    def disarm(self) -> None:
        """Stop a timer that native code runs, and keep the time that it has left."""

    def refresh(self) -> None:
        """Learn whether native code has fired it."""

    def follow_hold(self) -> None:
        if self.is_paused:
            self.disarm()
        elif self.state is TimerState.RUNNING:
            self.arm()

    def _now_s(self) -> float:
        return monotonic() if self.is_limit else script_timers.now_s()


class _Clock(NamedTuple):
    held_s: float = 0.0
    held_since_s: float = math.inf


class TimerTable:
    """The timers of this process. Any thread may use it, and so may a signal handler.

    Attributes:
        timers: The timers that a replacement can have too, by name.
        slack_s: The least time that a watchdog had left at the last commit point.
        make_timer: Returns a stopped timer for a name that this process lacks, if one can be made.
    """

    def __init__(self, make_timer: Callable[[str], ScriptTimer | None] = lambda name: None) -> None:
        self.make_timer = make_timer
        self.lock = threading.RLock()
        self.timers: dict[str, ScriptTimer] = {}
        self._unnamed: set[weakref.ref[ScriptTimer]] = set()
        self.hold = TimerHold.NONE
        self._clock = _Clock()  # replaced as a whole, so that readers need no lock
        self._open_holds = 0
        self._commits = 0
        self._observe: Callable[[], TimerHold] | None = None
        self._step_limit_s: Callable[[], float] = lambda: 0.0
        self._is_used = False
        self.slack_s = math.inf
        self._poller: threading.Thread | None = None
        self._released_s = -math.inf
        self._commits_at_release = 0

    def _reset(self) -> None:
        """A forked child has none of its parent's timers, and is never held."""
        TimerTable.__init__(self, self.make_timer)

    def now_s(self) -> float:
        """Return the monotonic time without the holds."""
        clock = self._clock
        return min(monotonic(), clock.held_since_s) - clock.held_s

    @property
    def is_in_setup(self) -> bool:
        return not self._commits

    @property
    def is_settled(self) -> bool:
        """Whether no timer can become due earlier any more, through a restore or by turning out to be a limit."""
        return self._commits >= _SETTLED_COMMITS

    @property
    def awaits_step(self) -> bool:
        """Whether the script has yet to run a whole step since the last hold, and may still be expected to."""
        has_stepped = self._commits >= self._commits_at_release + _SETTLED_COMMITS
        return not has_stepped and monotonic() - self._released_s < self._step_limit_s()

    def add(self, name: str | None, timer: ScriptTimer) -> None:
        """Make a timer follow the holds. It replaces the one with the same name. Only one with a name is stored."""
        with self.lock:
            if name is not None:
                self.timers[name] = timer
            else:
                self._unnamed.add(weakref.ref(timer, self._unnamed.discard))
            self._is_used = True
            self._start_polling()
            timer.follow_hold()

    # ---- holds ----------------------------------------------------------------------------------

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Stop the script's time in this block, which must not wait for the script. It may be a decorator too."""
        pid = os.getpid()
        self._add_holds(1)
        try:
            yield
        finally:
            if os.getpid() == pid:
                self._add_holds(-1)

    def hold_for_good(self) -> None:
        """Let no timer fire in this process, which has a deadline of its own."""
        self._add_holds(1)

    def watch(self, observe: Callable[[], TimerHold], step_limit_s: Callable[[], float]) -> None:
        """Have `observe` asked for holds from now on. Neither function may block.

        Args:
            step_limit_s: Returns the time after which a script that has not finished a step may be hung.
        """
        with self.lock:
            self._observe = observe
            self._step_limit_s = step_limit_s
            self._start_polling()

    def _add_holds(self, count: int) -> None:
        with self.lock:
            self._open_holds += count
            self._update()

    def _start_polling(self) -> None:
        if self._poller is None and self._is_used and self._observe is not None:
            self._poller = threading.Thread(target=self._poll, name="keepstep-timers", daemon=True)
            self._update()
            _start_thread(self._poller)

    def _poll(self) -> None:
        never = threading.Event()  # the script may replace `time.sleep`
        while not never.wait(_POLL_S):
            with self.lock:
                self._update()

    def _update(self) -> None:
        hold = TimerHold.NONE
        if self._open_holds:
            hold = TimerHold.ALL
        elif self._poller is not None and self._observe is not None:
            hold = self._observe()
        if hold is self.hold:
            return
        now_s = monotonic()
        if hold is TimerHold.ALL:
            self._clock = self._clock._replace(held_since_s=now_s)
        elif self.hold is TimerHold.ALL:
            self._clock = _Clock(held_s=self._clock.held_s + now_s - self._clock.held_since_s)
            self._released_s = now_s
            self._commits_at_release = self._commits
        self.hold = hold
        for timer in list(self.timers.values()):
            timer.follow_hold()

    # ---- snapshots ------------------------------------------------------------------------------

    def capture(self) -> StoredTimers:
        """Return the timers. Call it once at each commit point of a rank, and not in a warm-up."""
        self._commits += 1
        if not self._is_used:
            return {}
        with self.lock:
            if self._commits == _SETTLED_COMMITS:
                self._find_limits()
            stored = {name: list(_stored(timer)) for name, timer in list(self.timers.items())}
            timers = (*self.timers.values(), *filter(None, (ref() for ref in self._unnamed.copy())))
            self.slack_s = min((timer.left_s for timer in timers if timer.guards_steps), default=math.inf)
            return stored

    def restore(self, stored: StoredTimers) -> None:
        """Take on the result of a rank's `capture`. The timers that it does not name stay as the setup has set them."""
        with self.held(), self.lock:
            self._commits = max(self._commits, _SETTLED_COMMITS)
            self._find_limits()
            for name, fields in stored.items():
                if timer := self.timers.get(name) or self.make_timer(name):
                    _restore(timer, StoredTimer(*fields))
                    self.add(name, timer)

    def _find_limits(self) -> None:
        for timer in list(self.timers.values()):
            if timer.is_from_setup and not (timer.is_limit or timer.interval_s or timer.is_fatal):
                timer.disarm()
                timer.is_limit = True
                timer.set_left(timer.first_due_s - monotonic())
                timer.follow_hold()


def _stored(timer: ScriptTimer) -> StoredTimer:
    timer.refresh()
    left_s = timer.left_s if timer.state is TimerState.RUNNING else 0.0
    return StoredTimer(
        state=timer.state.value,
        left_s=left_s,
        limit_wall_s=wall_s() + left_s if timer.is_limit else None,
        duration_s=timer.duration_s,
        interval_s=timer.interval_s,
        is_from_setup=timer.is_from_setup,
        has_handler=timer.has_handler,
    )


def _restore(timer: ScriptTimer, stored: StoredTimer) -> None:
    timer.state = TimerState(stored.state)
    # Handlers stay as the warm-up has left them, and an alarm that lacks its handler would end the process.
    if timer.state is TimerState.RUNNING and stored.has_handler and not timer.has_handler:
        timer.state = TimerState.CANCELED
    timer.duration_s = stored.duration_s
    timer.interval_s = stored.interval_s
    timer.is_from_setup = stored.is_from_setup
    timer.is_limit = stored.limit_wall_s is not None
    timer.set_left(stored.left_s if stored.limit_wall_s is None else stored.limit_wall_s - wall_s())


def for_new_job(stored: StoredTimers) -> StoredTimers:
    """Return the timers with which a checkpoint resumes in a new job, where each has its whole time again.

    The new setup's own timers stay, with their perhaps changed durations, unless the saved run had canceled them.
    """
    timers = {name: StoredTimer(*fields) for name, fields in stored.items()}
    return {
        name: list(timer._replace(left_s=timer.duration_s))
        for name, timer in timers.items()
        if timer.state == TimerState.CANCELED or not timer.is_from_setup
    }


def without_step_timers(stored: StoredTimers) -> StoredTimers:
    """Leave out the running timers that steps have set, for a replacement that repeats its step from the start."""
    timers = {name: StoredTimer(*fields) for name, fields in stored.items()}
    return {
        name: stored[name]
        for name, timer in timers.items()
        if timer.is_from_setup or timer.state != TimerState.RUNNING
    }


script_timers = TimerTable()
os.register_at_fork(after_in_child=script_timers._reset)
