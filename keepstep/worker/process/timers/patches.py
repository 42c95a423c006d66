"""`install`: makes the standard library's timers follow `script_timers`.

The kernel runs an alarm, and a thread in C that of `faulthandler`. They stay there, so they still fire in a script that
hangs with the GIL. The functions in which a thread can wait are patched only once the script starts one that is a timer.
"""

from __future__ import annotations

import contextlib
import faulthandler
import functools
import itertools
import queue
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from keepstep.patching.builtin_functions import unredirected
from keepstep.patching.patches import Patches
from keepstep.system.code_origin import CodeOrigin
from keepstep.worker.process.timers.callbacks import origin_of_callback, read_callbacks, unwrapped
from keepstep.worker.process.timers.table import ScriptTimer, TimerState, script_timers

_ALARM, _TRACEBACK = "alarm", "traceback"
_SHORTEST_S = 1e-3  # zero would cancel a native timer
# A thread that waits for less and cannot end the process only delays its work. A restore may wait for that work.
_SHORTEST_LIMIT_S = 3.0
_RECHECK_S = 0.5
_MAX_STORED = 32

_set_itimer = unredirected(signal.setitimer)
_get_itimer = unredirected(signal.getitimer)
_dump_later = unredirected(faulthandler.dump_traceback_later)
_cancel_dump = unredirected(faulthandler.cancel_dump_traceback_later)

_patches = Patches()
_thread_patches = Patches()


@functools.cache
def install() -> None:
    """Watch for timers from now on. Call it before the script's first line, if possible."""
    _patches.function(signal, "alarm", _alarm)
    _patches.function(signal, "setitimer", _setitimer)
    _patches.function(signal, "getitimer", _getitimer)
    _patches.function(faulthandler, "dump_traceback_later", _dump_traceback_later)
    _patches.function(faulthandler, "cancel_dump_traceback_later", _cancel_dump_traceback_later)
    _thread_patches.method(threading.Thread, "start", _start_thread)
    script_timers.make_timer = lambda name: _Alarm(0.0) if name == _ALARM else None
    if _get_itimer(signal.ITIMER_REAL)[0]:
        _note_alarm()


def ignore_new_threads() -> None:
    """Stop inspecting each thread that starts, once no recovery can hold the process.

    The other patches stay, because the table could otherwise start a timer again that the script has canceled.
    """
    _thread_patches.remove()


# ---- SIGALRM ------------------------------------------------------------------------------------


class _Alarm(ScriptTimer):
    """The process's ITIMER_REAL, which `signal.alarm` sets too."""

    def __init__(self, duration_s: float, interval_s: float = 0.0) -> None:
        super().__init__(duration_s, interval_s=interval_s)
        self.is_armed = duration_s > 0

    @property
    def has_handler(self) -> bool:  # type: ignore[override]
        return signal.getsignal(signal.SIGALRM) is not signal.SIG_DFL

    @property
    def is_fatal(self) -> bool:
        traits = read_callbacks(signal.getsignal(signal.SIGALRM))
        return not self.has_handler or traits.ends_process or traits.raises

    def arm(self) -> None:
        if not self.is_armed:
            self.is_armed = True
            _set_itimer(signal.ITIMER_REAL, max(self.left_s, _SHORTEST_S), self.interval_s)

    def disarm(self) -> None:
        if self.is_armed:
            self._note_left(_set_itimer(signal.ITIMER_REAL, 0)[0])
            self.is_armed = False

    def refresh(self) -> None:
        if self.is_armed:
            self._note_left(_get_itimer(signal.ITIMER_REAL)[0])

    def _note_left(self, left_s: float) -> None:
        # The kernel starts the next period only once the signal is delivered.
        self.set_left(left_s or self.interval_s)
        if not (left_s or self.interval_s):
            self.state = TimerState.FIRED
            self.is_armed = False


def _note_alarm() -> None:
    script_timers.add(_ALARM, _Alarm(*_get_itimer(signal.ITIMER_REAL)))


def _paused_alarm() -> tuple[float, float] | None:
    """Return what `getitimer` would without the pause, or None if the kernel knows best."""
    alarm = script_timers.timers.get(_ALARM)
    if isinstance(alarm, _Alarm) and alarm.state is TimerState.RUNNING and not alarm.is_armed:
        return max(alarm.left_s, _SHORTEST_S), alarm.interval_s
    return None


def _alarm(original: Callable[..., int], /, *args: Any, **kwargs: Any) -> int:
    with script_timers.lock:
        paused = _paused_alarm()
        previous_s = original(*args, **kwargs)
        _note_alarm()
    return previous_s if paused is None else max(1, round(paused[0]))


def _setitimer(original: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    if args[:1] != (signal.ITIMER_REAL,):  # the others count CPU time, for profilers
        return original(*args, **kwargs)
    with script_timers.lock:
        paused = _paused_alarm()
        previous = original(*args, **kwargs)
        _note_alarm()
    return paused or previous


def _getitimer(original: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    with script_timers.lock:
        return (args == (signal.ITIMER_REAL,) and _paused_alarm()) or original(*args, **kwargs)


# ---- faulthandler -------------------------------------------------------------------------------


class _TracebackDump(ScriptTimer):
    """The timer of `dump_traceback_later`, with the arguments of that function."""

    def __init__(
        self, timeout: float, repeat: bool = False, file: object = None, exit: bool = False, **options: object
    ) -> None:
        super().__init__(timeout, interval_s=timeout if repeat and not exit else 0.0, is_fatal=True)
        self._is_armed = True
        self._options = {"file": sys.stderr if file is None else file, "exit": exit, **options}

    def arm(self) -> None:
        if not self._is_armed:
            self._is_armed = True
            # The first delay is also the interval.
            timeout_s = self.interval_s or max(self.left_s, _SHORTEST_S)
            with contextlib.suppress(ValueError, OSError, RuntimeError):  # the script has closed the file
                _dump_later(timeout_s, repeat=bool(self.interval_s), **self._options)

    def disarm(self) -> None:
        self.refresh()
        if self._is_armed:
            self._is_armed = False
            _cancel_dump()

    def refresh(self) -> None:
        if self._is_armed and not self.interval_s and self.left_s <= 0:
            self.state = TimerState.FIRED
            self._is_armed = False

    def note_canceled(self) -> None:
        self.state = TimerState.CANCELED
        self._is_armed = False


def _dump_traceback_later(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    with script_timers.lock:
        original(*args, **kwargs)
        script_timers.add(_TRACEBACK, _TracebackDump(*args, **kwargs))


def _cancel_dump_traceback_later(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    with script_timers.lock:
        original(*args, **kwargs)
        if isinstance(dump := script_timers.timers.get(_TRACEBACK), _TracebackDump):
            dump.note_canceled()


# ---- threads ------------------------------------------------------------------------------------


class _TimerThread(NamedTuple):
    """A thread whose timed waits are timers: all of them if it `polls`, and otherwise its first."""

    name: str | None
    is_fatal: bool
    polls: bool


_timer_threads: weakref.WeakKeyDictionary[threading.Thread, _TimerThread] = weakref.WeakKeyDictionary()
_setup_names: set[str] = set()


def _start_thread(original: Callable[..., None], thread: threading.Thread) -> None:
    with contextlib.suppress(Exception):  # an unusual thread must still start
        _note_thread(thread)
    original(thread)


def _note_thread(thread: threading.Thread) -> None:
    """Register a thread that ends the process after a wait, or that waits only once. Any other may be a heartbeat."""
    attributes = vars(thread)
    function: Any
    if type(thread).run is threading.Timer.run:
        function = attributes["function"]
        traits = read_callbacks(function, *attributes["args"])
        polls = isinstance(threading.current_thread(), threading.Timer)  # each starts the next
        is_scripts = origin_of_callback(function) in (CodeOrigin.SCRIPT, CodeOrigin.STANDARD_LIBRARY)
        is_limit = is_scripts and not polls and attributes["interval"] >= _SHORTEST_LIMIT_S
        names = frozenset({"wait"})
    else:
        function = attributes["_target"] if type(thread).run is threading.Thread.run else thread.run
        # A library's thread that can end the process may keep a connection alive too.
        if origin_of_callback(function) is not CodeOrigin.SCRIPT:
            return
        traits = read_callbacks(function, *attributes["_args"])
        polls = traits.loops
        is_limit = not polls
        names = traits.names
    patchers = [patcher for name, patcher in _WAIT_PATCHERS.items() if name in names]
    if patchers and (traits.ends_process or is_limit):
        with script_timers.lock:
            for patcher in patchers:
                patcher()
            name = None if polls else _stored_name(function)
            _timer_threads[thread] = _TimerThread(name, is_fatal=traits.ends_process, polls=polls)


def _stored_name(function: object) -> str | None:
    """Return the name under which a replacement's setup starts the same thread, or None after the setup."""
    if not script_timers.is_in_setup or len(_setup_names) >= _MAX_STORED:
        return None
    label = getattr(unwrapped(function), "__qualname__", "")
    names = (f"thread {label}#{number}" for number in itertools.count())
    name = next(name for name in names if name not in _setup_names)
    _setup_names.add(name)
    return name


class _ThreadWait(ScriptTimer):
    """One timed wait of a `_TimerThread`. The thread repeats it with each of `timeouts_s`."""

    def __init__(self, timeout_s: float, thread: _TimerThread) -> None:
        super().__init__(timeout_s, is_fatal=thread.is_fatal)
        self.polls = thread.polls
        self._is_stored = thread.name is not None

    def timeouts_s(self) -> Iterator[float]:
        """Yield until the timer is due. That never happens if a restore has shown that the rank's had ended."""
        while True:
            with script_timers.lock:
                left_s = self.left_s
                if self.state is not TimerState.RUNNING:
                    timeout_s = threading.TIMEOUT_MAX / 2
                elif self.is_paused or (left_s <= 0 and self._would_see_the_hold()):
                    timeout_s = max(left_s, min(self.duration_s, _RECHECK_S))
                elif left_s > 0:
                    timeout_s = left_s
                else:
                    self.state = TimerState.FIRED
                    return
            # A snapshot needs an idle thread, so it wakes early only while its time can still be cut short.
            may_shorten = self._is_stored and not script_timers.is_settled
            yield min(timeout_s, _RECHECK_S) if may_shorten else timeout_s

    def _would_see_the_hold(self) -> bool:
        """A thread that polls compares a clock with the time of the script's last step, and the clocks run on."""
        return self.polls and script_timers.awaits_step

    def note_woken(self) -> None:
        with script_timers.lock:
            if self.state is TimerState.RUNNING:
                self.state = TimerState.CANCELED


def _begin_wait(timeout_s: object) -> _ThreadWait | None:
    """Return the timer for a wait of the calling thread, or None if the wait is an ordinary one."""
    if not (isinstance(timeout_s, int | float) and 0 < timeout_s < threading.TIMEOUT_MAX):
        return None
    current = threading.current_thread()
    if (thread := _timer_threads.get(current)) is None:
        return None
    if not thread.polls:
        del _timer_threads[current]
    if not thread.is_fatal and timeout_s < _SHORTEST_LIMIT_S:
        return None
    timer = _ThreadWait(timeout_s, thread)
    script_timers.add(thread.name, timer)
    return timer


# Each of these patches adds one frame to a waiting thread, which snapshots leave out (`is_patch_frame`).


@functools.cache
def _patch_event() -> None:
    original = threading.Event.wait

    def wait(self: threading.Event, timeout: float | None = None) -> bool:
        if (timer := _begin_wait(timeout)) is None:
            return original(self, timeout)
        for timeout_s in timer.timeouts_s():
            if original(self, timeout_s):
                timer.note_woken()
                return True
            # The lost rank's thread had been woken, and this one must end as that did. A `Timer` has its own rule.
            if timer.state is TimerState.CANCELED and not isinstance(
                threading.current_thread(), threading.Timer
            ):
                return True
        return self.is_set()

    _patches.assign(threading.Event, "wait", wait)


@functools.cache
def _patch_queue() -> None:
    original = queue.Queue.get

    def get(self: queue.Queue[Any], block: bool = True, timeout: float | None = None) -> Any:
        if not block or (timer := _begin_wait(timeout)) is None:
            return original(self, block, timeout)
        for timeout_s in timer.timeouts_s():
            with contextlib.suppress(queue.Empty):
                item = original(self, True, timeout_s)
                timer.note_woken()
                return item
        return original(self, False)

    _patches.assign(queue.Queue, "get", get)


@functools.cache
def _patch_sleep() -> None:
    def sleep(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        if len(args) != 1 or (timer := _begin_wait(*args)) is None:
            return original(*args, **kwargs)
        for timeout_s in timer.timeouts_s():
            original(timeout_s)
        return None

    _patches.function(time, "sleep", sleep)


# By a name that a thread's code must use to wait in that way.
_WAIT_PATCHERS = {"wait": _patch_event, "Empty": _patch_queue, "sleep": _patch_sleep}


def is_patch_frame(frame: Any) -> bool:
    """Return whether a frame belongs to one of these patches."""
    return frame.f_globals is globals()
