"""A worker without torch that speaks the wire protocol, counts steps and misbehaves on request.

Usage: fake_worker.py --steps N [--step-s S] [--raise-at K] [--exit-at K:CODE] [--ignore-signals] [--child]
  [--verbose] [--skip-init] [--reject TEXT]
"""

from __future__ import annotations

import argparse
import os
import select
import signal
import socket
import subprocess
import sys
import time
from typing import Any

from keepstep.core.actions import Announce, Release, StandBy
from keepstep.core.events import (
    ModeChosen,
    RecoveryPlanned,
    Resumed,
    ScriptFailed,
    StateReceived,
    UsageRejected,
    WorkerFinished,
    WorkerIdle,
)
from keepstep.errors import WireError
from keepstep.wire import codec
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, Hello, Welcome
from keepstep.wire.transport import framing

WORKER = int(os.environ["KEEPSTEP_WORKER"])


class FakeWorker:
    """A connection to the agent and the state of the simulated rank."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.segment = WorkerSegment.open(os.environ["KEEPSTEP_PAGE"])
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(os.environ["KEEPSTEP_SOCKET"])
        token = os.environ["KEEPSTEP_TOKEN"]
        self.send(
            Hello(version=PROTOCOL_VERSION, token=token, worker=WORKER, pid=os.getpid(), role="control")
        )
        assert isinstance(self.receive(), Welcome)
        self.rank: int | None = None
        self.step = 0

    def send(self, message: object) -> None:
        framing.send_frame(self.sock, codec.encode(message))

    def receive(self, timeout_s: float | None = None) -> Any:
        """Return the next message, or None on timeout. Exit if the agent closes the connection."""
        if timeout_s is not None and not select.select([self.sock], [], [], timeout_s)[0]:
            return None
        data = framing.recv_frame(self.sock)
        if data is None:
            raise SystemExit(9)
        return codec.decode(data)

    def handle(self, message: Any) -> None:
        match message:
            case StandBy() if self.rank is None:
                self.send(WorkerIdle(worker=WORKER, readiness="hot"))
            case Announce():
                self.join(message.generation)
            case Release():
                raise SystemExit(0)
            case Fenced():
                raise SystemExit(3)

    def join(self, generation: Any) -> None:
        is_new, self.rank = self.rank is None, generation.rank_of(WORKER)
        if self.rank is None:
            if not is_new:
                raise SystemExit(3)
            return
        number = generation.number
        common = {"worker": WORKER, "generation": number}
        course = "receive" if is_new and not generation.fresh else "keep"
        if course == "receive":
            self.step = max(self.published_by_others(), 0)
        self.send(
            RecoveryPlanned(
                **common, target=self.step, course=course, reason="simulated", connect_s=0.001, vote_s=0.002
            )
        )
        if course == "receive":
            self.send(StateReceived(**common, transfer_s=0.003, bytes=1_000_000, sources=(0,)))
        self.send(Resumed(**common, step=self.step + 1))
        self.segment.generation = number

    def published_by_others(self) -> int:
        """Return the step that a replica would send: the newest one published in any segment on this node."""
        folder = os.path.dirname(os.environ["KEEPSTEP_PAGE"])
        steps = []
        for name in os.listdir(folder):
            try:
                steps.append(WorkerSegment.open(os.path.join(folder, name)).published)
            except (OSError, WireError):
                pass  # not a segment, or already removed
        return max(steps, default=0)

    def run(self) -> None:
        if self.options.reject:
            self.send(UsageRejected(worker=WORKER, message=self.options.reject))
        self.send(ModeChosen(worker=WORKER, mode="model-aware"))
        self.send(WorkerIdle(worker=WORKER, readiness="warm"))
        while self.rank is None:
            self.handle(self.receive())
        print(f"running rank {self.rank}", flush=True)
        while self.step < self.options.steps and not os.path.exists(self.options.until_file):
            self.handle(self.receive(self.options.step_s))
            self.step += 1
            self.segment.step = self.step
            self.segment.published = self.step
            self.misbehave()
        self.send(WorkerFinished(worker=WORKER, step=self.step))
        while self.receive(0.5) is not None:
            pass

    def misbehave(self) -> None:
        if self.options.verbose:
            sys.stdout.write("".join(f"line {n} of step {self.step}\n" for n in range(2000)))
        if self.rank == 1 and self.step == self.options.raise_at:
            trace = "Traceback (most recent call last):\n  the user's line\nValueError: of the user"
            self.send(ScriptFailed(worker=WORKER, summary="ValueError: of the user", traceback=trace))
            raise SystemExit(17)
        at, _, code = (self.options.exit_at or "-1:0").partition(":")
        if self.rank == 1 and self.step == int(at):
            os._exit(int(code))


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--until-file", default="", help="finish early, once this file exists")
    parser.add_argument("--step-s", type=float, default=0.02)
    parser.add_argument("--raise-at", type=int, default=-1)
    parser.add_argument("--exit-at")
    parser.add_argument("--ignore-signals", action="store_true")
    parser.add_argument("--child", action="store_true")
    parser.add_argument("--verbose", action="store_true")
    parser.add_argument("--skip-init", action="store_true")
    parser.add_argument("--reject")
    options = parser.parse_args()
    if options.skip_init:
        raise SystemExit(0)
    if options.ignore_signals:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    if options.child:
        subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    FakeWorker(options).run()


if __name__ == "__main__":
    begun = time.monotonic()
    main()
