"""Runs a generated script in a child process, with a rank's snapshots, census and warm-up, but without a job."""

import builtins
import contextlib
import gc
import os
import pickle
import random
import signal
import sys
import traceback
import types
from typing import NamedTuple

import numpy.random  # noqa: F401
import torch

from keepstep.transparent.capture import Captured, RouteTracker
from keepstep.transparent.census import service
from keepstep.transparent.census.inventory import LibraryInventory
from keepstep.transparent.integrations import catalog
from keepstep.transparent.problems import InexactRestoreError
from keepstep.transparent.process import cpython
from keepstep.transparent.records import CommitRecord, CommitState, WarmupRoute
from keepstep.transparent.snapshot import Heap
from keepstep.transparent.takeover.sequence import StateSource, Takeover
from tests.unit.transparent.snapshot.driver import InlineStorages

TIME_LIMIT_S = 100


class Run(NamedTuple):
    """The result of one process.

    Attributes:
        seen: What the script has passed to `report()`.
        record: That of the commit point at which the next replacement takes over.
        lost: Why a job would not call a recovery from `record` exact.
        inexact: Why a job would not call this process's own recovery exact.
    """

    seen: list[str] | None = None
    error: str | None = None
    record: CommitRecord | None = None
    lost: tuple[str, ...] = ()
    inexact: tuple[str, ...] = ()


def prepare():
    """Do once what every child would repeat. Call it before `run`."""
    assert cpython.why_frames_cannot_be_copied() is None
    catalog.declare()
    torch.set_num_threads(1)
    torch.func.grad(torch.compiler.disable(lambda at: at * 2))(torch.ones(()))
    for name in [name for name in sys.modules if name.partition(".")[0] == "tests"]:
        sys.modules[name].__file__ = None  # or snapshots would take it for one of the script's modules
    Heap(InlineStorages()).capture([], None)
    # The census watches only what the script imports itself, since a walk of PyTorch would take most of the time.
    inventory = service._prepared = LibraryInventory(lambda obj: False)
    inventory._modules = {
        id(module): module for module in sys.modules.values() if isinstance(module, types.ModuleType)
    }
    gc.freeze()


class _Stack(list):
    """Stands for `CommitPoint`."""

    optimizer = None


class _HeapState:
    """Stands for `ScriptState`. A commit point is a stack."""

    collectives = types.SimpleNamespace(await_tasks=bytes, take_results=bytes, load_results=bytes)

    def __init__(self):
        self.heap = Heap(InlineStorages())

    def capture(self, stack, step):
        snapshot = self.heap.capture(stack, None)
        state = CommitState(step=step, site=snapshot.site, heap=snapshot.pages, tensors=(), groups=b"")
        return Captured(state, snapshot.native, snapshot.problems)

    def restore(self, stack, state, image, *, final):
        try:
            return self.heap.restore(image, stack), ""
        except InexactRestoreError as error:
            return None, str(error)


class _Rank(StateSource):
    """Takes over from the record `start`, if there is one, and keeps the record of the step `failure`."""

    def __init__(self, start, failure):
        self.result = Run()
        self.record = start
        self._failure = failure
        self._step = 0
        self._state = _HeapState()
        self._takeover = None if start is None else Takeover(self._state, self)
        self._routes = RouteTracker(self._state.collectives)
        self._census_reason = ""
        self._census = service.Census(self._state.heap, self._on_census)

    def _on_census(self, passed, reason):
        self._census_reason = reason

    def commit(self):
        frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
        stack = [frame for frame in frames if frame.f_globals is vars(sys.modules["__main__"])][::-1]
        if self._takeover is not None:
            self._takeover.before_update(_Stack(stack))
        else:
            self._capture(stack)
        self._step += 1

    def handling_errors(self):
        return contextlib.nullcontext()

    def mark_inexact(self, reason):
        self.result = self.result._replace(inexact=(*self.result.inexact, reason))

    def resume(self, optimizer):
        if reason := self._state.heap.assumptions.unverified:
            self.mark_inexact(reason)
        self._takeover = None
        self._step = self.record.state.step
        self._routes.resume(self.record)
        self._census.restored(self._step)

    def _capture(self, stack):
        heap = self._state.heap
        if self._step - 1 == self._failure:  # this process now plays a survivor
            missed = [
                f"a missed change in {name}" for name in (*heap.scan_all(), *self._census.scan(self._step))
            ]
            self.result = self.result._replace(lost=(*self.result.lost, *missed))
        self._census.at_commit_point(self._step)
        captured = self._state.capture(stack, self._step)
        if reason := heap.why_unverified():
            self._census.withhold(reason)
        self._census.after_capture()
        if self._step == 0:  # a job would also record its files here
            route = WarmupRoute(sites=(captured.state.site,), native=captured.native)
            self._routes.resume(CommitRecord(captured.state, route))
            return
        record, problems = self._routes.record(captured)
        if self._step == self._failure:
            reasons = (*map(str, problems), self._census_reason)
            self.result = self.result._replace(record=record, lost=tuple(filter(None, reasons)))


def _run_here(path, rank):
    reports = []
    builtins.commit = (lambda: None) if rank is None else rank.commit
    builtins.report = reports.extend
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    module.__file__ = str(path)
    sys.modules.pop("__mp_main__", None)
    error = None
    try:
        exec(compile(path.read_text(), str(path), "exec"), vars(module))
    except Exception:
        error = traceback.format_exc(limit=-3)
    return (Run() if rank is None else rank.result)._replace(seen=reports, error=error)


def run(path, *, start=None, failure=None):
    """Run the script to its end. With neither a record to start from nor a step to fail at, nothing is captured."""
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        try:
            signal.alarm(TIME_LIMIT_S)
            # The children of one process would give their objects equal addresses, unlike real replacements.
            rng = random.Random(failure)
            _padding = [bytes(rng.randrange(400)) for _ in range(rng.randrange(2000))]
            rank = None if start is None and failure is None else _Rank(start, failure)
            with open(writing, "wb") as pipe:
                pickle.dump(_run_here(path, rank), pipe)
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as pipe:
        data = pipe.read()
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return pickle.loads(data) if data else Run(error=f"the process has ended with {status} and no result")  # noqa: S301
