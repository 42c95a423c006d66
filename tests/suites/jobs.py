"""Starts jobs of rank.py, brings them to a place, and has them run tests."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.suites.catalog import BREAKS_GROUP, Place, Suite, is_cpython, source_of
from tests.suites.comparison import Outcome, Result
from tests.support.job import KEEPSTEP, spawn

START_TIMEOUT_S = 300.0
TEST_TIMEOUT_S = 300.0
PEER_TIMEOUT_S = 15.0  # after a test has failed on one rank, for which the others may wait forever
BATCH_TESTS = 400  # of CPython's, between two steps. The journal of a step holds 5,000 operations.
PROTECTED_STEP = 4
VICTIM = "1"
_PATCHES = {
    Place.TORCHRUN: "none",
    Place.SETUP: "setup",
    Place.STEPS: "journal",
    Place.REPLACED: "journal",
    Place.SPARE: "sandbox",
}


class BrokenJobError(Exception):
    """A process of the job has ended or does not answer."""


class _ReadyWorker(NamedTuple):
    connection: socket.socket
    patches: str


class SuiteJob:
    """One job. Between its methods, all workers wait for an order. A role is a rank's number, or "spare"."""

    def __init__(self, suite: Suite, place: Place, sources: list[str], out: Path) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix=f"{place}-", dir=out))
        self._suite = suite
        self._place = place
        self._sources = sources
        self._ranks = [str(rank) for rank in range(suite.ranks)]
        self._in_spare = _PATCHES[place] == "sandbox"
        self._roles = [*self._ranks, "spare"] if self._in_spare else self._ranks
        self._listener = socket.socket(socket.AF_UNIX)
        self._ready: dict[str, _ReadyWorker] = {}
        self._processes: dict[str, psutil.Process] = {}
        self._listed: list[str] = []
        self._latest_test: str | None = None
        self._reports: dict[str, list[Result]] = defaultdict(list)
        self._numbers = itertools.count()
        self._is_broken = False

    @contextlib.contextmanager
    def running(self) -> Iterator[SuiteJob]:
        """Start the job, and yield it at its place. Unless a test has broken it, it must then end with code 0."""
        self._launch()
        try:
            self._wait(START_TIMEOUT_S)
            if self._place is Place.REPLACED:
                self._replace_victim()
            if not self.is_at_place():
                raise BrokenJobError(f"the job lacks the patches of {self._place}: see {self.folder}")
            yield self
            if not self._is_broken:
                self._finish()
        finally:
            self._stop()

    def is_at_place(self) -> bool:
        """Return False once a test has broken the job, or has ended its setup or its protection."""
        role = "spare" if self._in_spare else VICTIM
        return not self._is_broken and self._ready[role].patches == _PATCHES[self._place]

    def list_tests(self) -> list[str]:
        self._order([VICTIM], action="list")
        return self._listed

    def run_batch(self, pending: list[str]) -> dict[str, Result]:
        """Run the first of the `pending` tests, and take a step. Returns at least one result."""
        source = source_of(pending[0])
        batch = [
            name for name in pending[: BATCH_TESTS if is_cpython(source) else 1] if source_of(name) == source
        ]
        self._reports.clear()
        self._latest_test = None
        try:
            if self._place is Place.REPLACED and re.search(BREAKS_GROUP, batch[0]):
                self._order(self._ranks, action="step")  # timeouts do not run in the step that is repeated
            self._order(self._runners(source), action="run", source=source, tests=batch)
            results = {name: self._result_of(name) for name in batch}
            if not is_cpython(source):
                self._renew_group(batch[0])
            if self._place is not Place.SETUP and not self._is_broken:
                self._order(self._ranks, action="step")
        except BrokenJobError as error:
            self._is_broken = True
            results = {name: self._result_of(name) for name in list(self._reports)}
            culprit = self._latest_test or batch[0]
            if self._result_of(culprit).outcome is not Outcome.FAILED:
                results[culprit] = Result(Outcome.FAILED, str(error))
        return results

    def _runners(self, source: str) -> list[str]:
        if self._in_spare:
            return ["spare"]
        return [VICTIM] if is_cpython(source) else self._ranks

    def _result_of(self, name: str) -> Result:
        """Return the worst result of all ranks, and of equal ones the first."""
        missing = Result(Outcome.NOT_RUN, f"its fixture has failed or skipped it: see {self.folder}")
        order = list(Outcome)
        return max(self._reports[name], key=lambda result: order.index(result.outcome), default=missing)

    def _renew_group(self, name: str) -> None:
        outcomes = {result.outcome for result in self._reports[name]}
        # A failure may leave unmatched collectives. Under torchrun most are a missing feature, on all ranks alike.
        if len(outcomes) > 1 or (Outcome.FAILED in outcomes and self._place is not Place.TORCHRUN):
            self._is_broken = True
            return
        always = Outcome.FAILED in outcomes or (
            Outcome.PASSED in outcomes and bool(re.search(BREAKS_GROUP, name))
        )
        store = f"file://{self.folder}/store{next(self._numbers)}"
        self._order(self._ranks, action="renew_group", always=always, store=store)

    def _replace_victim(self) -> None:
        """Kill a rank with other clocks and a journal. The first batch then runs in the step that is repeated."""
        self._order([VICTIM], action="shift_clocks")
        self._order(self._ranks, action="step")
        self._order([VICTIM], action="write")
        self._processes.pop(VICTIM).kill()
        self._ready.pop(VICTIM).connection.close()
        self._wait(START_TIMEOUT_S)
        self._order([VICTIM], action="write")

    # ---- messages ----

    def _order(self, roles: Iterable[str], **order: Any) -> None:
        self._send(roles, order)
        self._wait(TEST_TIMEOUT_S)

    def _send(self, roles: Iterable[str], order: dict[str, Any]) -> None:
        for role in roles:
            _answer(self._ready.pop(role).connection, order)

    def _wait(self, timeout_s: float) -> None:
        """Handle messages until all workers are ready. The timeout begins again with each test."""
        deadline_s = time.monotonic() + timeout_s
        while len(self._ready) < len(self._roles):
            try:
                connection, _ = self._listener.accept()
            except TimeoutError:
                self._check_workers(deadline_s)
                continue
            connection.settimeout(timeout_s)
            with connection.makefile() as lines:
                message = json.loads(lines.readline() or "{}")
            match message:
                case {"kind": "ready", "role": role, "pid": pid, "patches": patches}:
                    self._ready[role] = _ReadyWorker(connection, patches)
                    if self._processes.setdefault(role, psutil.Process(pid)).pid != pid:
                        raise BrokenJobError(f"worker {role} has been replaced: see {self.folder}")
                    continue
                case {"kind": "listed", "tests": tests}:
                    self._listed = tests
                case {"kind": "began", "test": name}:
                    self._latest_test = name
                    deadline_s = time.monotonic() + timeout_s
                case {"kind": "ended", "test": name, "outcome": outcome, "text": text}:
                    self._reports[name].append(Result(Outcome(outcome), text))
                    if outcome == Outcome.FAILED and not is_cpython(source_of(name)):
                        deadline_s = time.monotonic() + PEER_TIMEOUT_S
            _answer(connection, None)

    def _check_workers(self, deadline_s: float) -> None:
        if self._launcher.poll() is not None or not all(
            map(psutil.Process.is_running, self._processes.values())
        ):
            raise BrokenJobError(f"a process of the job has ended: see {self.folder}")
        if time.monotonic() > deadline_s:
            for role in self._processes.keys() - self._ready.keys():
                self._processes[role].send_signal(signal.SIGRTMAX)  # prints its stacks
            time.sleep(1)
            raise BrokenJobError(f"the job hangs: see {self.folder}")

    # ---- processes ----

    def _launch(self) -> None:
        address = f"\0{self.folder.name}"
        self._listener.bind(address)
        self._listener.listen()
        self._listener.settimeout(0.2)
        plan = {
            "address": address,
            "backend": self._suite.backend,
            "ranks": self._suite.ranks,
            "sources": self._sources,
            "runners": sorted({role for source in self._sources for role in self._runners(source)}),
            "in_spare": self._in_spare,
            "first_step": 0 if self._place is Place.SETUP else PROTECTED_STEP,
        }
        environment = dict(os.environ)
        if self._place is Place.TORCHRUN:
            # With this variable and -u, tests/prefork forks torchrun itself.
            environment["TORCHELASTIC_RUN_ID"] = "suites"
            launcher = [sys.executable, "-u", "-m", "torch.distributed.run", "--master-addr=127.0.0.1"]
        else:
            # Ranks wait for their orders without any sign of progress.
            launcher = [*KEEPSTEP, "run", "--hang-timeout=0", f"--log-dir={self.folder}/run"]
        if self._in_spare:
            launcher += ["--spares=1", "--drill-interval=0"]
        script = str(Path(__file__).with_name("rank.py"))
        command = [*launcher, f"--nproc-per-node={self._suite.ranks}", script, json.dumps(plan)]
        (self.folder / "cwd").mkdir()
        self._launcher = spawn(command, self.folder / "console.txt", environment, cwd=self.folder / "cwd")

    def _finish(self) -> None:
        self._order(self._ranks, action="step")
        self._send(self._ranks, {"action": "exit"})
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._launcher.wait(TEST_TIMEOUT_S)
        if (code := self._launcher.returncode) != 0:
            raise BrokenJobError(f"the job's exit code after its tests is {code}: see {self.folder}")

    def _stop(self) -> None:
        # SIGINT lets the agent remove its shared memory. tests/prefork passes only SIGTERM on to torchrun.
        self._launcher.send_signal(signal.SIGTERM if self._place is Place.TORCHRUN else signal.SIGINT)
        for process in self._processes.values():
            with contextlib.suppress(psutil.NoSuchProcess):
                for member in (*process.children(recursive=True), process):
                    member.kill()
        self._listener.close()
        for worker in self._ready.values():
            worker.connection.close()
        try:
            self._launcher.wait(TEST_TIMEOUT_S)
        finally:
            self._launcher.kill()


def _answer(connection: socket.socket, answer: object) -> None:
    with connection, contextlib.suppress(ConnectionError):  # the next wait notices that the worker has ended
        connection.sendall(json.dumps(answer).encode())
