"""The script's timers stand still during a hold, and continue in a replacement. Each case has a process."""

from __future__ import annotations

import functools
import math
import os
import queue
import signal
import subprocess
import sys
import textwrap
import threading
from os import _exit

import pytest

from keepstep.core import drill_budget
from keepstep.transparent.drill.stall import StallClock
from keepstep.worker.process.timers.callbacks import read_callbacks
from keepstep.worker.process.timers.table import script_timers

PRELUDE = """
import faulthandler, json, os, queue, signal, sys, threading, time
from signal import alarm
from keepstep.worker.process.timers import patches
from keepstep.worker.process.timers.table import StoredTimer, TimerHold, for_new_job, script_timers

patches.install()

def start(function, *args):
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    return thread

def until(condition):
    while not condition():
        time.sleep(0.01)

def stored(name):
    return StoredTimer(*script_timers.capture()[name])

def saved(state="running", left_s=100.0, limit_wall_s=None, is_from_setup=True, has_handler=False):
    return list(StoredTimer(state, left_s, limit_wall_s, 500.0, 0.0, is_from_setup, has_handler))

def kernels_left_s():
    return patches._get_itimer(signal.ITIMER_REAL)[0]
"""
FIRED = 7
WATCHDOGS = {
    "alarm": ("alarm(1)", -signal.SIGALRM),
    "setitimer": ("signal.setitimer(signal.ITIMER_REAL, 0.5)", -signal.SIGALRM),
    "periodic": ("signal.setitimer(signal.ITIMER_REAL, 0.5, 0.5)", -signal.SIGALRM),
    "faulthandler": ("faulthandler.dump_traceback_later(0.5, exit=True)", 1),
    "Timer": ("threading.Timer(0.5, os._exit, [7]).start()", FIRED),
    "event": ("start(lambda kicked: kicked.wait(0.5) or os._exit(7), threading.Event())", FIRED),
    "queue": (
        """
        def watch(kicks):
            while True:
                try:
                    kicks.get(timeout=0.5)
                except queue.Empty:
                    os._exit(7)
        start(watch, queue.Queue())
        """,
        FIRED,
    ),
    "clock": (
        """
        class Watchdog(threading.Thread):
            def run(self):
                last = time.time()
                while time.time() - last < 0.5:
                    time.sleep(0.1)
                self.give_up()
            def give_up(self):
                os._exit(7)
        Watchdog().start()
        """,
        FIRED,
    ),
}


@pytest.fixture
def run(tmp_path):
    def run_script(*parts, status=0):
        script = tmp_path / "script.py"
        script.write_text("\n".join([PRELUDE, *map(textwrap.dedent, parts)]))
        done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=60)
        assert done.returncode == status, done.stderr
        return done.stdout

    return run_script


@pytest.mark.slow
@pytest.mark.parametrize("name", WATCHDOGS)
def test_watchdog_outlasts_a_hold_and_then_ends_a_hang(run, name):
    code, status = WATCHDOGS[name]
    hold = """
        with script_timers.held():
            time.sleep(1.3)
        print("released", flush=True)
        time.sleep(30)
    """
    assert run(code, hold, status=status) == "released\n"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["setitimer", "faulthandler"])
def test_native_watchdog_ends_a_hang_with_the_gil(run, name):
    code, status = WATCHDOGS[name]
    hang = """
        with script_timers.held():
            pass
        import ctypes
        ctypes.pythonapi.sleep(30)
    """
    run(code, hang, status=status)


def test_script_sees_and_changes_its_alarm_during_a_hold(run):
    run("""
        alarm(100)
        with script_timers.held():
            assert kernels_left_s() == 0 and 90 < signal.getitimer(signal.ITIMER_REAL)[0] <= 100
            assert 90 < alarm(50) <= 100 and kernels_left_s() == 0
        assert 40 < kernels_left_s() <= 50
        with script_timers.held():
            assert 40 < signal.setitimer(signal.ITIMER_REAL, 0)[0] <= 50
        assert kernels_left_s() == 0
    """)


@pytest.mark.slow
def test_ended_timers_do_not_return_after_a_hold(run):
    run("""
        fired = []
        signal.signal(signal.SIGALRM, lambda *_: fired.append(1))
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        until(lambda: fired)
        faulthandler.dump_traceback_later(0.2, exit=True)
        with script_timers.held():
            faulthandler.cancel_dump_traceback_later()
        time.sleep(0.5)
        assert fired == [1]
    """)


@pytest.mark.slow
def test_heartbeats_and_short_delays_go_on_during_a_hold(run):
    run("""
        beats = {"thread": 0, "chain": 0, "worker": 0, "delay": 0}
        def beat(name):
            beats[name] += 1
        def in_thread(stop):
            while not stop.wait(0.02):
                beat("thread")
        def in_chain():
            beat("chain")
            timer = threading.Timer(0.02, in_chain)
            timer.daemon = True
            timer.start()
        def work():
            try:
                while True:
                    time.sleep(0.02)
                    beat("worker")
            except Exception:
                os._exit(1)
        with script_timers.held():
            start(lambda: threading.Event().wait(0.01) or time.sleep(0) or os._exit(7))  # installs the patches
            start(in_thread, threading.Event())
            in_chain()
            start(work)
            threading.Timer(0.02, beat, ["delay"]).start()
            until(lambda: beats["delay"] and min(beats["thread"], beats["chain"], beats["worker"]) > 3)
            os._exit(0)
    """)


def test_script_without_timers_keeps_its_waits_and_gets_no_thread(run):
    run("""
        wait = threading.Event.wait
        script_timers.watch(lambda: TimerHold.NONE, lambda: 30.0)
        def beat(stop):
            while not stop.wait(10):
                pass
        start(beat, threading.Event())
        assert threading.Event.wait is wait and threading.active_count() == 2
        assert script_timers.capture() == {}
    """)


@pytest.mark.slow
def test_watchdog_that_reads_a_clock_waits_for_the_next_step(run):
    run(
        """
        script_timers.watch(lambda: TimerHold.NONE, lambda: 30.0)
        last = time.time()
        def watch(stop):
            while not stop.wait(0.05):
                if time.time() - last > 0.5:
                    os._exit(7 if has_stepped else 1)
        has_stepped = False
        start(watch, threading.Event())
        with script_timers.held():
            time.sleep(0.7)
        script_timers.capture()
        time.sleep(0.4)
        last = time.time()
        has_stepped = True
        script_timers.capture()
        time.sleep(20)
    """,
        status=FIRED,
    )


@pytest.mark.slow
def test_limit_keeps_its_moment_but_waits_for_the_recovery(run):
    run("""
        hold = TimerHold.NONE
        script_timers.watch(lambda: hold, lambda: 30.0)
        fired = []
        signal.signal(signal.SIGALRM, lambda *_: fired.append(1))
        alarm(1)
        script_timers.capture()
        assert stored("alarm").limit_wall_s is not None
        with script_timers.held():
            hold = TimerHold.LIMITS
            time.sleep(1.1)
        time.sleep(0.2)
        assert not fired and stored("alarm").left_s < 0
        hold = TimerHold.NONE
        until(lambda: fired)
    """)


@pytest.mark.parametrize("handler", ["signal.SIG_DFL", "lambda *_: os._exit(1)", "raise_timeout"])
def test_alarm_that_ends_the_script_is_no_limit(run, handler):
    run(f"""
        def raise_timeout(*_):
            raise TimeoutError
        signal.signal(signal.SIGALRM, {handler})
        alarm(100)
        script_timers.capture()
        assert stored("alarm").limit_wall_s is None
        assert 90 < script_timers.slack_s <= 100
    """)


@pytest.mark.parametrize(
    ("timers", "least_s", "most_s"),
    [
        ("{}", 290, 300),  # as from an earlier release
        ("{'alarm': saved()}", 90, 100),
        ("{'alarm': saved(limit_wall_s=time.time() + 50)}", 40, 50),
        ("{'alarm': saved('canceled')}", 0, 0),
        ("{'alarm': saved('fired')}", 0, 0),
        ("{'alarm': saved(has_handler=True)}", 0, 0),
        ("for_new_job({'alarm': saved(limit_wall_s=0.0)})", 290, 300),
        ("for_new_job({'alarm': saved('fired')})", 290, 300),
        ("for_new_job({'alarm': saved('canceled')})", 0, 0),
        ("for_new_job({'alarm': saved(is_from_setup=False)})", 490, 500),
    ],
)
def test_restore_replaces_the_setups_alarm(run, timers, least_s, most_s):
    run(f"""
        alarm(300)
        script_timers.restore(json.loads(json.dumps({timers})))
        assert {least_s} <= kernels_left_s() <= {most_s}
    """)


@pytest.mark.slow
def test_restore_reaches_threads_that_are_waiting(run):
    run("""
        stop = threading.Event()
        def limit():
            stop.set()
        def deadline():
            if not threading.Event().wait(3):
                os._exit(7)
        threading.Timer(600, limit).start()
        thread = start(deadline)
        until(lambda: len(script_timers.timers) == 2)
        script_timers.restore({"thread limit#0": saved(limit_wall_s=0.0), "thread deadline#0": saved("canceled")})
        thread.join()
        assert stop.wait(20)
    """)


def test_forked_child_is_not_held(run):
    run("""
        with script_timers.held():
            if not (child := os.fork()):
                signal.setitimer(signal.ITIMER_REAL, 0.02)
                time.sleep(20)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGALRM
    """)


class Watchdog:
    def __init__(self, on_timeout):
        self.on_timeout = on_timeout

    def run(self):
        self.on_timeout()


def kill():
    os.kill(os.getpid(), signal.SIGTERM)


def exit_on_error():
    try:
        print()
    except OSError as error:
        os._exit(error.errno)


def exit_under_lock():
    with threading.Lock():
        os.abort()


def exit_when_empty(kicks):
    try:
        kicks.get(timeout=1)
    except queue.Empty:
        _exit(1)


def closure(function):
    return lambda: function()


@pytest.mark.parametrize(
    ("callback", "ends_process"),
    [
        (kill, True),
        (functools.partial(os._exit, 1), True),
        (Watchdog(kill).run, True),
        (closure(os.abort), True),
        (exit_under_lock, True),
        (exit_when_empty, True),
        (Watchdog(print).run, False),
        (exit_on_error, False),
        (lambda upload: upload.abort(), False),
        (threading.Event().set, False),
    ],
)
def test_callbacks_that_end_the_process_are_recognized(callback, ends_process):
    assert read_callbacks(callback).ends_process is ends_process


@pytest.mark.parametrize(("slack_s", "left_s"), [(math.inf, drill_budget.STOP_AT_S), (8.0, 4.0)])
def test_drill_leaves_the_other_ranks_half_of_their_watchdogs_time(monkeypatch, slack_s, left_s):
    monkeypatch.setattr(script_timers, "slack_s", slack_s)
    assert StallClock().left_s == left_s
