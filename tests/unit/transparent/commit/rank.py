"""A rank with the real `CommitCoordinator`, session and state machine. All other parts record their calls."""

from __future__ import annotations

import operator
from collections import Counter
from unittest import mock

import torch
import torch.distributed as dist

from keepstep.core.types import Course, Generation, Vote
from keepstep.core.worker import events
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.recovery_plan import count_votes
from keepstep.transparent import backward_loss, library_limits, step_values, unprotected
from keepstep.transparent.capture import Captured
from keepstep.transparent.commit import coordinator, reporting, snapshots
from keepstep.transparent.records import CommitRecord, CommitState, WarmupRoute
from keepstep.worker.session.progress import LoopProgress
from tests.support.transparent_session import LoneSession

HEALTHY_ANSWERS = {
    "census.scan": [],
    "collectives.only_device_is_busy": False,
    "collectives.problems": (),
    "collectives.wait_idle": True,
    "collectives.why_job_cannot_recover": None,
    "collectives.why_rank_cannot_recover": None,
    "heap.growing_history": None,
    "heap.scan_all": [],
    "heap.why_unverified": None,
    "losses.read": 0.5,
    "mirror.why_uncovered": None,
    "point.initializes_state": False,
    "tensors.capture.why_unverified": None,
    "tensors.restore.missed_writes": [],
    "tensors.restore.verify_recovery": None,
}
HEALTHY_ATTRIBUTES = {
    "collectives.saves.any_running": False,
    "collectives.watcher.misaligned": False,
    "heap.assumptions.constant": (),
    "heap.assumptions.unverified": "",
    "inputs.differences.listed": (),
    "inputs.differences.unverified": (),
    "mirror.assigned": False,
    "mirror.covered": False,
    "routes.waypoint_count": 0,
    "tensors.peers.is_alone": False,
    "values.comparison": None,
}


def record_at(step: int) -> CommitRecord:
    state = CommitState(step=step, site="train", heap=(b"heap",), tensors=(b"tensors",), groups=b"")
    return CommitRecord(state, WarmupRoute())


class Recovery:
    """Stands in for the recovery thread, whose work `Rank.recover` does."""

    def __init__(self, session, parts) -> None:
        self._session = session
        self.start = parts.recovery.start
        self.migration = parts.migration
        self.verification_due = False
        self.unverified_courses = set()

    @property
    def settled(self) -> bool:
        return self._session.machine.phase is WorkerPhase.RUN


class Rank:
    """Rank 1 of two.

    Attributes:
        parts: The parent of all stand-ins, so it has their calls in order. It is also the `ScriptState`.
        problems: What each capture finds.
        barriers: For each coming barrier, a function that returns the peer's contribution, or None for a failure.
    """

    def __init__(self, monkeypatch, folder, **settings) -> None:
        self.problems = ()
        self.barriers = []
        self.weight = torch.zeros(2)
        self.weight.grad = torch.ones(2)
        self.optimizer = mock.Mock(param_groups=[{"params": [self.weight]}])
        parts = self.parts = self._make_parts()
        self._patch(monkeypatch)
        session = self.session = LoneSession(folder, **settings)
        session.backup = parts.backup
        session.joined = True
        self._connect(Generation(number=0, ranks=(0, 1), fresh=True))
        self.recovery = Recovery(session, parts)
        self.progress = LoopProgress()
        names = ("store", "mirror", "census", "inputs", "drills", "saver", "faults", "script_files")
        self.commits = coordinator.CommitCoordinator(
            session,
            parts,
            self.recovery,
            progress=self.progress,
            **{name: getattr(parts, name) for name in names},
        )

    def _make_parts(self) -> mock.Mock:
        parts = mock.Mock(**HEALTHY_ATTRIBUTES)
        parts.configure_mock(**{f"{name}.return_value": answer for name, answer in HEALTHY_ANSWERS.items()})
        parts.point.optimizer = self.optimizer
        parts.writer.waiting = {}
        parts.capture.side_effect = self._capture
        parts.routes.record.side_effect = lambda captured: (record_at(captured.state.step), captured.problems)
        parts.collectives.barrier.side_effect = self._barrier
        for method in (
            parts.files.with_outputs,
            parts.drills.with_history,
            parts.saver.with_identity,
            parts.inputs.completed,
        ):
            method.side_effect = lambda unchanged: unchanged
        return parts

    def _patch(self, monkeypatch) -> None:
        parts = self.parts
        monkeypatch.setattr(coordinator, "FileJournal", lambda *_, **__: parts.files)
        monkeypatch.setattr(coordinator, "tasks", parts.tasks)
        monkeypatch.setattr(coordinator, "pinned", parts.pinned)
        monkeypatch.setattr(snapshots, "RouteTracker", lambda *_, **__: parts.routes)
        monkeypatch.setattr(reporting, "ReportWriter", lambda *_: parts.writer)
        monkeypatch.setattr(reporting, "StateReports", lambda *_: parts.state_reports)
        monkeypatch.setattr(reporting, "NanWatch", lambda *_: parts.nan_watch)
        monkeypatch.setattr(reporting.overhead, "end_step", mock.Mock())
        monkeypatch.setattr(backward_loss, "recorder", parts.losses)
        monkeypatch.setattr(step_values, "recorder", parts.values)
        monkeypatch.setattr(unprotected, "remove_hooks", parts.remove_hooks)
        # These depend on the libraries that other tests have loaded.
        monkeypatch.setattr(library_limits, "why_unverified", lambda: None)

    def _capture(self, point, step, device_wait) -> Captured:
        device_wait.finish_within_capture()
        return Captured(record_at(step).state, Counter(), self.problems)

    def _barrier(self, contribution: int, *, final: bool) -> int | None:
        of_peer = self.barriers.pop(0)() if self.barriers else 0
        if of_peer is None and not self.parts.collectives.watcher.misaligned:
            self.session.groups.abort("the peer is lost")
        return None if of_peer is None else max(contribution, of_peer)

    def _connect(self, generation: Generation) -> None:
        session = self.session
        session.dispatch(events.Interrupted(generation=generation))
        session.store = mock.Mock(wraps=dist.HashStore(), abort=mock.Mock())
        session.groups.set_state(aborted=False)
        session.dispatch(events.Connected(generation=generation.number))

    def recover(self, *, peer_has_passed: bool = False, peer: Course = Course.RECEIVE) -> None:
        """Vote in a new generation. This rank keeps its step, or rolls forward if the peer has passed the barrier."""
        machine = self.session.machine
        number = machine.generation.number + 1
        lineage = machine.next_lineage if peer_has_passed else machine.lineage
        self._connect(Generation(number=number, ranks=(0, 1)))
        own = self.session.todo[-1].vote
        peer_vote = Vote(
            worker=0, rank=0, shard="", held_shard="", step=lineage.step, lineage=lineage, attempt=None
        )
        self.session.dispatch(events.VotesCounted(generation=number, tally=count_votes((peer_vote, own))))
        self.recovery.verification_due = True
        self.recovery.unverified_courses |= {Course.KEEP, peer}
        self.progress.resumption_due = True

    def step(self, count: int = 1) -> None:
        """Run `count` commit points."""
        for _ in range(count):
            self.commits.before_update(self.parts.point)
            self.parts.update()
            self.commits.after_update(self.optimizer)

    def forget_calls(self) -> None:
        self.parts.mock_calls.clear()

    def count(self, name: str) -> int:
        """Return how often a stand-in has been called."""
        return len(self._positions(name))

    def assert_before(self, earlier: str, later: str) -> None:
        """Assert that both have been called equally often, and `earlier` before each call of `later`."""
        first, second = self._positions(earlier), self._positions(later)
        assert first and len(first) == len(second), f"{len(first)} of {earlier}, but {len(second)} of {later}"
        assert all(map(operator.lt, first, second)), f"{later} has run before {earlier}"

    def _positions(self, name: str) -> list[int]:
        return [position for position, (called, _, _) in enumerate(self.parts.mock_calls) if called == name]

    def stored_digests(self) -> list[str]:
        return [call.args[2] for call in self.parts.store.store.call_args_list]

    def contributions(self) -> list[int]:
        return [call.args[0] for call in self.parts.collectives.barrier.call_args_list]
