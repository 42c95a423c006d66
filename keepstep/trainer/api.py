"""What a training script sees: `keepstep.init()` and the `Run` that it returns."""

from __future__ import annotations

import functools
import math
import multiprocessing
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, cast

import torch
import torch._dynamo  # the first optimizer takes half a second to import it: a spare has that behind it
import torch.distributed as dist

from keepstep.core.actions import CheckSpare, ServeMigration
from keepstep.core.events import KeepPerRank, WorkerIdle
from keepstep.core.types import Generation
from keepstep.core.worker.events import Connect, Connected
from keepstep.errors import ProtectionError, StepInterrupted, UsageError
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.trainer import passthrough
from keepstep.trainer.cuda import nccl
from keepstep.trainer.data.factory import cursor_for
from keepstep.trainer.data.loader_workers import keep_belongings
from keepstep.trainer.distributed import ddp
from keepstep.trainer.distributed.process_group import BACKEND_NAME, register
from keepstep.trainer.distributed.registry import Place
from keepstep.trainer.distributed.replay_log import Journal
from keepstep.trainer.loop.loop import Loop
from keepstep.trainer.loop.reports import Reports
from keepstep.trainer.loop.unmanaged import UnmanagedUpdates, track_joins
from keepstep.trainer.migration.source import Lender
from keepstep.trainer.parallel.pipelines import begin_every_step_clean
from keepstep.trainer.parallel.wrappers import note_new_ones, with_built
from keepstep.trainer.rank_state.recorder import check_per_rank
from keepstep.trainer.recovery.promotion import Promotion, fetch_journal, tell_journal
from keepstep.trainer.recovery.recovery import connect_group, meet, open_fabric
from keepstep.trainer.recovery.spare_check import SpareCheck
from keepstep.trainer.runtime import devices, output, priority
from keepstep.trainer.runtime.agent_client import Identity
from keepstep.trainer.runtime.checks import LAST_REJECTED_STEP
from keepstep.trainer.runtime.error_origin import caller_location
from keepstep.trainer.runtime.faults import Faults, read_check_faults
from keepstep.trainer.runtime.progress import Progress
from keepstep.trainer.runtime.rank_environment import enter_init, set_rank_environment
from keepstep.trainer.runtime.session import Session
from keepstep.trainer.runtime.shutdown import Ends, decides_on_rubbish
from keepstep.trainer.runtime.timeouts import timeout_s
from keepstep.trainer.step import Step
from keepstep.trainer.torch_internals import NCCL, supports_hot_spares, unavailable
from keepstep.trainer.unregistered.watch import watch_unregistered
from keepstep.trainer.validation.update_inputs import notice_schedulers
from keepstep.wire.messages import DumpStacks
from keepstep.wire.shared_memory import Phase

SPAWNED = (
    "keepstep.init() in a process that multiprocessing has started (a DataLoader's worker, by `spawn`), which goes through the "
    "script once more: put what trains under `if __name__ == '__main__':`."
)
ALREADY_INITIALIZED = (
    "torch.distributed is already initialized: call keepstep.init() instead of dist.init_process_group(), "
    "and before any library that makes that call, such as Accelerate."
)
GPUS_UNUSED = 'this machine has GPUs, and run.device is the CPU: for GPUs say keepstep.init(backend="auto") or backend="cpu:gloo,cuda:nccl"'
LATE_REPORT = (
    "run.report() after optimizer.step(): a rank that died in between would leave no line. Report before it."
)
COLLECTIVE_BEFORE_FINISH = (
    "the script communicates between its loop and run.finish(), which a replacement could not repeat. "
    "For protection, call run.finish() first."
)

_current: Run | None = None


@dataclass(frozen=True, slots=True)
class _Worker:
    """The components of a protected worker, built by `init`."""

    session: Session
    progress: Progress
    faults: Faults
    lender: Lender
    promotion: Promotion
    reports: Reports
    unmanaged: UnmanagedUpdates


def init(
    backend: str | None = None,
    *,
    symmetric: bool = False,
    on_rank_change: Callable[[int, int], None] | None = None,
) -> Run:
    """Take the place of `dist.init_process_group`; a spare parks in here until it is needed.

    `backend`: as in torch.distributed, or "auto" for NCCL where CUDA is available and gloo elsewhere.
    `symmetric`: every rank builds the same shapes, so a spare may build the model beforehand (hot)
    and be turned into any rank; `on_rank_change(old, new)` then mends what the script derived from
    its rank. Raises UsageError for a second call, ProtectionError when the agent is out of reach.
    """
    global _current
    if _current is not None:
        raise UsageError("keepstep.init() was called twice in one process: call it once, at the start.")
    launched = "KEEPSTEP_SOCKET" in os.environ
    if launched:
        # As Python itself finds out that a new process is still reading the script.
        if getattr(multiprocessing.current_process(), "_inheriting", False):
            raise UsageError(SPAWNED)
        output.outlive_full_disk()
    disabled = os.environ.get("KEEPSTEP_DISABLE") == "1"
    backend = devices.resolve_backend(backend)
    if disabled or not launched:
        devices.select_cuda_device(backend)
        passthrough.start(backend, "KEEPSTEP_DISABLE=1" if disabled else "not started by `keepstep run`")
        _current = Run(None)
        return _current
    if "nccl" in (backend or "") and (reason := unavailable(NCCL)):
        from keepstep.trainer import fallback

        fallback.REASON = reason
        return cast(Run, fallback.init(backend))
    _current = _init_protected(backend, symmetric and supports_hot_spares(), on_rank_change)
    return _current


def _init_protected(
    backend: str | None, symmetric: bool, on_rank_change: Callable[[int, int], None] | None
) -> Run:
    session = Session(Identity.from_environment())
    progress, faults, lender = Progress(), Faults.from_environment(session), Lender(session)
    spare_check = SpareCheck(session, read_check_faults(os.environ.get("KEEPSTEP_FAULTS", "")))
    ends = Ends(session, progress)
    session.on_device_error = ends.device_failed
    session.subscribe(DumpStacks, lambda _: ends.dump_stacks())
    session.subscribe(CheckSpare, lambda _: spare_check.again())
    session.subscribe(ServeMigration, lambda order: lender.begin(order.target))
    session.subscribe(KeepPerRank, lambda order: session.protected.diverged.pending.extend(order.names))
    session.start()
    enter_init(session)
    keep_belongings(os.path.dirname(session.identity.socket_path), session.identity.page_path)
    notice_schedulers()
    torch._dynamo.trace_rules.add(
        "keepstep"
    )  # compiled code calls our groups and hooks, and would compile them
    if dist.is_initialized():
        raise UsageError(ALREADY_INITIALIZED)
    session.device_type = "cuda" if backend is not None and "nccl" in backend else "cpu"
    if session.device_type == "cuda":
        setup_s = math.ceil(timeout_s(session, "communicator"))
        for notice in devices.apply_nccl_settings({**nccl.ENVIRONMENT, nccl.SETUP_TIMEOUT: str(setup_s)}):
            session.say(notice)
    session.page.enter(Phase.PARKED)
    spare_check.before_parking()
    if session.device_type == "cuda":  # after the check, which reports a faulty GPU as such
        devices.select_cuda_device(backend)
    session.link.send(WorkerIdle(worker=session.worker, readiness="warm", pid=os.getpid()))
    generation = session.await_rank(symmetric=symmetric)
    session.page.enter(Phase.SETUP)
    groups = session.groups
    register(groups, devices=["cpu", "cuda"] if session.device_type == "cuda" else ["cpu"])
    note_new_ones()
    track_joins()
    groups.connect_new = functools.partial(_connect_new_group, session)
    if generation is not None and generation.fresh:
        rank = _rank_in(session, generation)
        # If an incident led here, it is over at the first commit.
        progress.resumption_due = generation.number > 0
        _start_fresh(session, generation)
    else:
        rank = _rehearsal_rank(session) if generation is None else _rank_in(session, generation)
        session.rehearsing = True
        groups.settle(solo=True)
        groups.journal = fetch_journal(session, rank)
    set_rank_environment(rank, provisional=generation is None)
    dist.init_process_group(BACKEND_NAME, store=dist.HashStore(), rank=rank, world_size=session.world_size)
    if not session.rehearsing:
        session.tell(Connected(generation=session.generation_number))
    reports = Reports(session.identity.run_dir, session.worker)
    unmanaged = UnmanagedUpdates(session, reports)
    promotion = Promotion(session, rank, on_rank_change, symmetric=symmetric)
    return Run(_Worker(session, progress, faults, lender, promotion, reports, unmanaged))


def _connect_new_group(session: Session, group: Any) -> None:
    assert session.store is not None
    try:
        # Connecting has a short timeout, and a rank may arrive late: after preparing data, for example.
        arrivals = f"arrived/{group.short_key}/"
        session.store.set(f"{arrivals}{group.getRank()}", "1")
        session.store.gather(arrivals, group.size(), dist.constants.default_pg_timeout.total_seconds())
        connect_group(session, group)
    except (RuntimeError, ProtectionError, TimeoutError) as error:
        session.groups.poison(f"setup, group of ranks {group.ranks}: {error}")
        if session.groups.place is not Place.SETUP:
            raise
        session.strand()


def _rank_in(session: Session, generation: Generation) -> int:
    rank = generation.rank_of(session.worker)
    if rank is None:
        raise ProtectionError(f"generation {generation.number} does not name worker {session.worker}")
    return rank


def _rehearsal_rank(session: Session) -> int:
    if session.prepare is not None:
        priority.step_back()
        return session.prepare.rank
    assert session.standby is not None
    return session.standby.rehearse_rank


def _start_fresh(session: Session, generation: Generation) -> None:
    """The world starts: groups connect as the script makes them, since building a model communicates."""
    session.join()
    action = session.next_action()
    if not isinstance(action, Connect):
        raise ProtectionError(f"a fresh generation begins with Connect, not with {action}")
    try:
        open_fabric(session, generation)
        meet(session, generation)
    except (ProtectionError, TimeoutError) as error:
        session.groups.poison(f"setup: {error}")
        session.strand()
    groups = session.groups
    groups.journal = Journal()
    groups.settle(place=Place.SETUP, solo=False, poisoned=groups.poisoned)
    if groups.poisoned:
        session.strand()


def _end_setup(session: Session) -> None:
    """The script has built everything: refuse stray collectives."""
    ddp.hand_over(with_built(session.protected.modules.values()))
    session.groups.settle(place=Place.OUTSIDE)
    protected = session.protected
    if warning := devices.other_gpu_warning({**protected.parameters(), **protected.buffers()}):
        session.say(f"warning: {warning}")
        protected.mark_inexact(warning)


class Run:
    """One training run as its script sees it. Unprotected when started without `keepstep run`."""

    def __init__(self, worker: _Worker | None) -> None:
        self._worker = worker
        self._session = None if worker is None else worker.session
        self._loop: Loop | None = None
        self._looped = False
        # Kept for use after dist.destroy_process_group().
        self._rank, self._world_size = (
            (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        )
        self._finishes = 0
        self._on_promote: list[Callable[[int], None]] = []
        self._told_of_gpus = False
        self._warned_of_report = False
        self._collectives_at_end: int | None = None  # this rank's count when it left the loop

    # ---- who am I -------------------------------------------------------------------------------

    @property
    def is_protected(self) -> bool:
        """Whether the failure of any one rank would be repaired, as far as this rank knows.

        It can change during training, and ranks learn of a change at slightly different times:
        do not make a collective depend on it.
        """
        session = self._session
        if session is None or session.groups.observing or session.checks.failing:
            return False
        return session.job_protected and not (self._looped and session.world_size == 1)

    @property
    def live(self) -> bool:
        """False while a spare rehearses: leave no trace then (files, experiment trackers)."""
        if self._worker is None:
            return True
        self._worker.progress.script_reads_live = True
        return self._worker.session.live

    @property
    def rank(self) -> int:
        """The rank that this process plays (or rehearses)."""
        return dist.get_rank() if dist.is_initialized() else self._rank

    @property
    def world_size(self) -> int:
        """Number of ranks: fixed for the job's life."""
        return self._world_size

    @property
    def device(self) -> torch.device:
        """The device of this worker's slot."""
        if not torch.cuda.is_available():
            return torch.device("cpu")
        if self._session is None or self._session.device_type == "cuda":
            return devices.local_cuda_device()
        if not self._told_of_gpus:
            self._told_of_gpus = True
            self._session.say(GPUS_UNUSED)
        return torch.device("cpu")

    # ---- what is kept alive ---------------------------------------------------------------------

    def protect(self, *, per_rank: dict[str, Any] | None = None, **objects: Any) -> None:
        """Name everything that must outlive this process: modules, optimizers, schedulers, a GradScaler,
        anything with `state_dict`, dicts of counters. `per_rank`: what differs from rank to rank.

        Raises UsageError, by name, for what cannot be kept.
        """
        if self._worker is None:
            return
        session = self._worker.session
        if self._looped:
            session.unsupported("run.protect() after run.steps(): protect everything before the loop.")
            return
        session.protected.add(**objects)
        if per_rank:
            session.protected.add_per_rank(**per_rank)
            check_per_rank(session.protected, session.link.welcome.record_bytes)
        self._worker.faults.at("setup")

    def on_promote(self, work: Callable[[int], None]) -> Callable[[int], None]:
        """Call `work(rank)` on a worker that takes a rank over, from a dead one or in a planned move: the state is
        the rank's, and no step has been served yet. If it dies in there, the next one is called. Also a decorator;
        without Keepstep nobody is ever promoted. Raises UsageError once the loop has begun.
        """
        if self._looped:
            raise UsageError("run.on_promote() after run.steps(): say it before the loop.")
        self._on_promote.append(work)
        return work

    def _promoted(self) -> None:
        self._rank = self.rank
        set_rank_environment(self.rank)
        for work in self._on_promote:
            work(self.rank)

    # ---- the loop -------------------------------------------------------------------------------

    def steps(
        self, loader: Any = None, *, epochs: int | None = None, until: int | None = None
    ) -> Iterator[Step] | Iterator[passthrough.PlainStep]:
        """The training loop: `for step in run.steps(loader, epochs=3)`, or `until=` a number of updates.

        Raises UsageError for a loader that cannot be resumed, or a loop without an end.
        """
        if loader is None and until is None:
            raise UsageError("run.steps() without an end: name a loader and epochs=, or until=.")
        if loader is not None and epochs is None and until is None:
            epochs = 1
        if self._looped:
            raise UsageError("run.steps() a second time: a run has one loop; put all its phases into it.")
        self._looped = True
        worker = self._worker
        if worker is None:
            return iter(passthrough.PlainLoop(loader, epochs, until))
        session = worker.session
        unprotected = functools.partial(self._unprotected_steps, loader, epochs, until)
        if reason := worker.unmanaged.obstacle():
            return unprotected(reason)
        cursor = None if loader is None else cursor_for(session, loader, epochs)
        session.protected.check(symmetric=worker.promotion.symmetric)
        if not session.rehearsing:
            session.learn_shard()
        self._loop = Loop(
            session,
            worker.reports,
            progress=worker.progress,
            faults=worker.faults,
            lender=worker.lender,
            cursor=cursor,
            until=until,
            become_rank=worker.promotion.become_rank,
            take_over=self._promoted,
        )
        tell_journal(session)
        begin_every_step_clean()
        if not session.rehearsing:
            _end_setup(session)
        session.groups.close_loop = self._close_loop
        return watch_unregistered(self._walk(worker, self._loop, unprotected), session, loader)

    def _walk(
        self, worker: _Worker, loop: Loop, unprotected: Callable[[str], Iterator[Any]]
    ) -> Iterator[Step]:
        session = worker.session
        if reason := worker.unmanaged.obstacle():  # join() was entered after run.steps() was called
            yield from unprotected(reason)
            return
        worker.unmanaged.start_protected_loop()
        while True:
            try:
                step = loop.next_step()
            except StopIteration:
                self._collectives_at_end = session.groups.collectives
                session.set_past_barriers(True)
                return
            try:
                yield step
            except GeneratorExit:
                if session.groups.place is Place.OUTSIDE:
                    self._collectives_at_end = session.groups.collectives
                    session.groups.settle(place=Place.AFTER_BREAK)
                raise

    def _unprotected_steps(
        self, loader: Any, epochs: int | None, until: int | None, reason: str
    ) -> Iterator[passthrough.PlainStep]:
        assert self._worker is not None
        self._loop = None
        self._worker.unmanaged.start_unprotected_loop(reason)
        return iter(passthrough.PlainLoop(loader, epochs, until))

    def _close_loop(self) -> None:
        """After a `break`, wait until every rank has left the loop."""
        assert self._loop is not None
        session, progress = self._loop.session, self._loop.progress
        if not progress.closed_gates and decides_on_rubbish(session, progress):
            session.leave("the script left its loop over a step that is void", status=EXIT_PEER_LOST)
        while not progress.closed_gates:
            self._loop.pass_empty_gate()
        session.set_past_barriers(True)

    def report(self, **values: Any) -> None:
        """Note numbers of the step under way (its loss), before optimizer.step(): each committed step has
        exactly one line in the run directory's reports.

        An invalid call raises UsageError in the first steps. Later it is ignored, with one warning.
        """
        worker = self._worker
        if worker is None or not worker.session.live:
            return
        try:
            if self._loop is not None and self._loop.in_block and self._loop.gate.passed:
                raise UsageError(LATE_REPORT)
            worker.reports.add(values)
        except UsageError as error:
            if worker.session.page.step <= LAST_REJECTED_STEP:
                raise
            if not self._warned_of_report:
                self._warned_of_report = True
                worker.session.say(f"{caller_location()}: ignored: {error}")

    def finish(self, work: Callable[[], None]) -> None:
        """Do `work` once, on rank 0, after the loop, protected: if its player dies, the replacement does it.

        It is refused to communicate: the others wait for its end.
        """
        session = self._session
        if session is None or (self._loop is None and session.checks.failing) or not dist.is_initialized():
            if self.rank == 0:  # unprotected: there is no commit barrier to pass
                work()
            return
        if self._loop is None:
            raise UsageError("run.finish() before run.steps(): it is what comes after the loop.")
        if self._collectives_at_end not in (None, session.groups.collectives):
            session.disable_protection(COLLECTIVE_BEFORE_FINISH)
        self._close_loop()
        session.set_past_barriers(False)
        done = False
        self._finishes += 1
        while self._loop.progress.closed_gates <= self._finishes:  # one gate ends the loop, and one each work
            if self.rank == 0 and not done:
                session.page.enter(Phase.ASIDE)
                session.groups.settle(place=Place.LAST_WORK)
                try:
                    work()
                except StepInterrupted:
                    pass
                else:
                    done = True
            self._loop.pass_empty_gate()
        session.set_past_barriers(True)
