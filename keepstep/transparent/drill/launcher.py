"""Starts a drill from an idle spare, and reports its outcome. Must not import torch."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable

from keepstep.core.actions import StartDrill
from keepstep.core.events import DrillFinished
from keepstep.transparent import launch, sandbox
from keepstep.transparent.drill.outcome import Outcome

DRILL_TIMEOUT_S = 3600.0
EXIT_TIMEOUT_S = 10.0
LOG_NAME = "drill.log"  # the latest drill's output, beside the workers' logs
_MAX_OUTCOME_BYTES = 1 << 14


class DrillLauncher:
    """Runs one drill at a time. `send` receives its `DrillFinished`, on another thread."""

    def __init__(self, send: Callable[[DrillFinished], object]) -> None:
        self._send = send
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._started = -1

    def start(self, order: StartDrill) -> None:
        """Start the drill, unless `order` repeats the last one. Never raises."""
        if order.drill == self._started:
            return
        self.stop()
        self._started = order.drill
        try:
            ours, theirs = socket.socketpair()
            with theirs:
                process = self._process = _spawn(order, theirs.fileno())
        except OSError as error:
            self._report(order, Outcome("skipped", f"the drill could not start: {error}"))
            return
        threading.Thread(
            target=self._await_outcome, args=(order, process, ours), name="keepstep-drill", daemon=True
        ).start()

    def stop(self) -> None:
        """Kill the drill without a report, and wait until it has released its device."""
        with self._lock:
            process, self._process = self._process, None
            if process is not None:
                _kill(process)

    def _await_outcome(
        self, order: StartDrill, process: subprocess.Popen[bytes], link: socket.socket
    ) -> None:
        with link:
            link.settimeout(DRILL_TIMEOUT_S)
            try:
                outcome = Outcome.from_bytes(link.recv(_MAX_OUTCOME_BYTES))
            except OSError:
                outcome = Outcome("skipped", f"the drill did not finish within {DRILL_TIMEOUT_S:.0f} s")
            with self._lock:
                if self._process is not process:
                    return
                self._process = None
                _kill(process)
        self._report(
            order, outcome or Outcome("skipped", f"the drill exited with status {process.returncode}")
        )

    def _report(self, order: StartDrill, outcome: Outcome) -> None:
        self._send(
            DrillFinished(
                worker=order.worker,
                drill=order.drill,
                rank=order.rank,
                outcome=outcome.result,
                detail=outcome.detail,
                step=outcome.step,
            )
        )


def _spawn(order: StartDrill, descriptor: int) -> subprocess.Popen[bytes]:
    original = launch.original()
    arguments = [str(descriptor), str(order.rank), order.address, *original.command]
    with open(os.path.join(original.environment["KEEPSTEP_RUN_DIR"], "logs", LOG_NAME), "wb") as log:
        return sandbox.start_outside(
            [sys.executable, "-u", "-m", "keepstep.transparent.drill", *arguments],
            env=original.environment,
            cwd=original.directory,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=(descriptor,),
            start_new_session=True,
        )


def _kill(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)  # not yet reaped, so its id is still ours
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(EXIT_TIMEOUT_S)
