"""Starts a drill from an idle spare, and reports its outcome. Must not import torch."""

from __future__ import annotations

import contextlib
import json
import os
import queue
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from keepstep import clock
from keepstep.core.actions import StartDrill
from keepstep.core.events import DrillFinished
from keepstep.system import private_files
from keepstep.system.host_memory import read_host_memory
from keepstep.system.process_start import start_ticks
from keepstep.transparent import sandbox
from keepstep.transparent.drill import room
from keepstep.transparent.drill.outcome import LOG_NAME, MAX_OUTCOME_BYTES, DrillReport
from keepstep.transparent.process import launch
from keepstep.wire.forking import ForkOrder, WaitingChild
from keepstep.wire.memory import background
from keepstep.worker.process import forking
from keepstep.worker.process.local_rank import GpuTarget
from keepstep.worker.process.output import print_own

EXIT_TIMEOUT_S = 10.0
LOG_WAIT_S = 2.0
_POLL_S = 0.1
_EXIT_POLL_S = 0.005
# These come from outside: from the kernel when memory or /dev/shm runs out, or from a person.
_EXTERNAL_SIGNALS = (signal.SIGKILL, signal.SIGBUS, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_log_in_use = threading.Lock()  # so that at most one thread waits for the storage


class _StartedDrill:
    """A drill that is a child of this spare."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.pid = process.pid
        self._process = process

    def has_exited(self) -> bool:
        """It is not reaped here, so that its group can be killed. Raises OSError after `kill`."""
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)  # not yet reaped, so its id is still ours
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_TIMEOUT_S)

    def exit_status(self) -> int | None:
        return self._process.returncode

    def release(self) -> None:
        """`kill` has reaped it."""


class _ForkedDrill:
    """A drill that is a child of the fork server. Killing it does not depend on the server."""

    def __init__(self, child: WaitingChild) -> None:
        self.pid = child.pid
        self._server = child.channel
        self._started = start_ticks(child.pid)

    def has_exited(self) -> bool:
        """Return whether all its threads have ended, which is when it has given up its GPU."""
        try:
            status = Path(f"/proc/{self.pid}/status").read_bytes()
        except OSError:
            return True
        return self._is_reused() or (b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status)

    def kill(self) -> None:
        if not self._is_reused():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        deadline_s = clock.running_s() + EXIT_TIMEOUT_S
        while not self.has_exited() and clock.running_s() < deadline_s:
            time.sleep(_EXIT_POLL_S)

    def exit_status(self) -> int | None:
        """Ask the drill's parent, because /proc shows 0 to a process that may not trace the drill."""
        return self._server.exit_status(self.pid)

    def release(self) -> None:
        self._server.release(self.pid)

    def _is_reused(self) -> bool:
        """The server holds the PID until `release`, unless it dies."""
        return start_ticks(self.pid) not in (None, self._started)


_DrillProcess = _StartedDrill | _ForkedDrill


class DrillLauncher:
    """Runs one drill at a time. `send` receives its `DrillFinished`, on another thread."""

    def __init__(self, send: Callable[[DrillFinished], object]) -> None:
        self._send = send
        self._lock = threading.Lock()
        self._process: _DrillProcess | None = None
        self._started = -1

    def start(self, order: StartDrill, target: GpuTarget | None = None) -> None:
        """Start the drill, unless `order` repeats the last one. Never raises."""
        if order.drill == self._started:
            return
        self.stop()
        self._started = order.drill
        # The drill will import what this spare has. It learns the rest of its needs from the rank.
        if why := room.why_no_room(room.own_bytes(peak=False), "starting a drill", "the spare's node"):
            self._report(order, DrillReport("skipped", why))
            return
        try:
            ours, theirs = socket.socketpair()
            with theirs:
                process = self._process = _spawn(order, theirs.fileno(), target)
        except OSError as error:
            self._report(order, DrillReport("skipped", f"the drill could not start: {error}"))
            return
        threading.Thread(
            target=self._await_outcome, args=(order, process, ours), name="keepstep-drill", daemon=True
        ).start()

    def stop(self) -> None:
        """Kill the drill without a report, and wait until it has released its device."""
        with self._lock:
            process, self._process = self._process, None
            if process is not None:
                with background.unmarked(_segment_dir(), process.pid):  # exiting takes CPU time too
                    process.kill()
                process.release()

    def close(self) -> None:
        """Like `stop`, for a spare that will run no more drills."""
        self.stop()
        _leave_server()

    def _await_outcome(self, order: StartDrill, process: _DrillProcess, link: socket.socket) -> None:
        with link:
            outcome = _watch(process, link, order.timeout_s)
            with self._lock:
                if self._process is not process:
                    return
                self._process = None
                process.kill()
        outcome = outcome or _of_exit(process.exit_status())
        if sandbox.is_damaged():  # the drill's scratch space is beside this spare's, and younger
            outcome = DrillReport("skipped", "something has removed its temporary files")
        process.release()
        self._report(order, outcome)

    def _report(self, order: StartDrill, outcome: DrillReport) -> None:
        self._send(
            DrillFinished(
                worker=order.worker,
                drill=order.drill,
                rank=order.rank,
                outcome=outcome.result,
                detail=outcome.detail,
                step=outcome.step,
                segment_kinds=outcome.segment_kinds,
            )
        )


def _watch(process: _DrillProcess, link: socket.socket, timeout_s: float) -> DrillReport | None:
    """Wait for the drill's outcome, or for a reason to stop it. Returns None if it has exited without one."""
    until_s, poller = clock.running_s() + timeout_s, select.poll()
    poller.register(link, select.POLLIN)
    with contextlib.suppress(OSError):  # `stop` has reaped it
        while True:
            exited = process.has_exited()  # its children may keep the socket open
            # Twice as often as the agent, which would delete a mirror.
            wait_s = min(_POLL_S, read_host_memory().check_interval_s / 2)
            if poller.poll(0 if exited else 1000 * wait_s):
                return DrillReport.from_bytes(link.recv(MAX_OUTCOME_BYTES))
            if exited:
                break
            if why := room.reason_to_stop("the spare's node"):
                return DrillReport("skipped", why)
            if clock.running_s() > until_s:
                return DrillReport(
                    "skipped", f"it did not finish within {timeout_s:.0f} s (--timeouts setup=DURATION)"
                )
    return None


def _of_exit(status: int | None) -> DrillReport:
    if status is None or -status in _EXTERNAL_SIGNALS:
        name = signal.Signals(-status).name if status else "a signal"
        return DrillReport("skipped", f"its process was ended by {name}, perhaps for lack of memory")
    how = f"died ({signal.strsignal(-status)})" if status < 0 else f"exited with code {status}"
    return DrillReport("crashed", f"its process {how} (see logs/{LOG_NAME} on the spare's node)")


@contextlib.contextmanager
def _opened_log(path: str) -> Iterator[int]:
    """Provide the descriptor of a drill's log, or of /dev/null. A spare that waited for storage could take no rank."""
    opened: queue.SimpleQueue[int | None] = queue.SimpleQueue()
    is_inherited = threading.Event()

    def hold_open() -> None:
        try:
            with open(path, "wb", opener=private_files.opener) as log:
                opened.put(log.fileno())
                is_inherited.wait()
        except OSError:
            opened.put(None)
        finally:
            _log_in_use.release()

    try:
        descriptor = None
        if _log_in_use.acquire(blocking=False):
            threading.Thread(target=hold_open, name="keepstep-drill-log", daemon=True).start()
            with contextlib.suppress(queue.Empty):
                descriptor = clock.get(opened, LOG_WAIT_S)
        with open(os.devnull, "wb") as nowhere:
            yield nowhere.fileno() if descriptor is None else descriptor
    finally:
        is_inherited.set()


def _spawn(order: StartDrill, descriptor: int, target: GpuTarget | None) -> _DrillProcess:
    original = launch.original()
    purpose = "caches" if order.caches_only else "check"
    if order.segment_kind is not None:
        purpose = str(order.segment_kind)
    arguments = [
        str(descriptor),
        str(order.rank),
        order.address,
        purpose,
        json.dumps(target),
        *original.command,
    ]
    command = [sys.executable, "-u", "-m", "keepstep.transparent.startup.drill_main", *arguments]
    with _opened_log(os.path.join(original.environment["KEEPSTEP_RUN_DIR"], "logs", LOG_NAME)) as log:
        process = _fork(command, log, descriptor) or _StartedDrill(
            sandbox.start_outside(
                command,
                env=original.environment,
                cwd=original.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=(descriptor,),
                start_new_session=True,
            )
        )
    background.mark(_segment_dir(), background.DRILL, process.pid)
    return process


def _fork(command: list[str], log: int, descriptor: int) -> _ForkedDrill | None:
    """Fork the drill if this spare was forked, so that it checks the kind of process that would take over."""
    if forking.own_server is None:
        return None
    original = launch.original()
    order = ForkOrder(
        command=command,
        environment=dict(original.environment),
        directory=original.directory,
        cpus=sorted(os.sched_getaffinity(0)),
        fallback=command,
    )
    try:
        child = forking.own_server.fork()
        child.run(order, {1: log, 2: log, descriptor: descriptor})
    except OSError as error:
        print_own(f"keepstep: drills are no longer forked: {error}")
        _leave_server()
        return None
    return _ForkedDrill(child)


def _leave_server() -> None:
    if forking.own_server is not None:
        forking.own_server.close()
        forking.own_server = None


def _segment_dir() -> Path:
    return Path(os.environ["KEEPSTEP_PAGE"]).parent
