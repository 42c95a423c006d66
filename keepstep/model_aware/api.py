"""The training script's API: `keepstep.init()` and the `Run` that it returns."""

from __future__ import annotations

import functools
import multiprocessing
import os
from collections.abc import Callable, Iterator, Sized
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from keepstep.core.actions import ServeMigration
from keepstep.core.events import KeepPerRank, WorkerIdle
from keepstep.core.launch import MODEL_AWARE, UNPROTECTED_VARIABLE
from keepstep.core.worker.events import Connected
from keepstep.errors import StepInterrupted, UsageError
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.model_aware import passthrough, sandboxing, script_files
from keepstep.model_aware.collectives import ddp
from keepstep.model_aware.collectives.process_group import BACKEND_NAME, register
from keepstep.model_aware.collectives.replay_log import ReplayLog
from keepstep.model_aware.collectives.store import create_default_store
from keepstep.model_aware.loaders.epoch_split import GlobalBatchSampler
from keepstep.model_aware.loaders.factory import cursor_for
from keepstep.model_aware.loop.loop import Loop
from keepstep.model_aware.loop.unmanaged import UnmanagedUpdates, track_joins
from keepstep.model_aware.parallel.pipelines import patch_pipeline_schedules
from keepstep.model_aware.recovery.migration_source import ModelAwareMigrationSource
from keepstep.model_aware.recovery.promotion import Promotion, fetch_replay_log, send_replay_log
from keepstep.model_aware.session import ModelAwareSession, connect_new_group, guard_new_groups
from keepstep.model_aware.state.recorder import check_per_rank
from keepstep.model_aware.step import Step
from keepstep.model_aware.unregistered.watch import watch_unregistered
from keepstep.model_aware.validation.update_inputs import track_schedulers
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process import devices, mode, output, priority
from keepstep.worker.process.connections.agent_client import Identity
from keepstep.worker.process.errors.error_origin import at_script_line
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.process.self_test import MODEL_AWARE_PART, NCCL_PART, why_self_test_fails
from keepstep.worker.process.timers.table import script_timers
from keepstep.worker.process.torch_internals import NCCL, supports_hot_spares, why_unavailable
from keepstep.worker.session.checks import LAST_REJECTED_STEP
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.rank_environment import set_rank_environment
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.session.shutdown import has_invalid_results
from keepstep.worker.session.startup.group_setup import group_setup
from keepstep.worker.session.startup.joining import configure_nccl, rank_in, start_fresh, start_session
from keepstep.worker.tensors.wrappers import track_ddp_wrappers, with_wrappers

SPAWNED = (
    "keepstep.init() was called in a process spawned by multiprocessing (such as a DataLoader "
    "worker), which imports the script again. Put the training code under `if __name__ == "
    "'__main__':`."
)
GPUS_UNUSED = 'this machine has GPUs, but run.device is the CPU. To use them, call keepstep.init(backend="auto") or pass backend="cpu:gloo,cuda:nccl"'
LATE_REPORT = (
    "run.report() after optimizer.step(): the values would be lost if the rank failed in between. "
    "Call it before optimizer.step()."
)
COLLECTIVE_BEFORE_FINISH = (
    "the script communicates between its loop and run.finish(), which a replacement could not repeat. "
    "For protection, call run.finish() first."
)

_current: Run | None = None


@dataclass(frozen=True, slots=True)
class _Worker:
    """The components of a protected worker, built by `init`."""

    session: ModelAwareSession
    progress: LoopProgress
    faults: Faults
    migration_source: ModelAwareMigrationSource
    promotion: Promotion
    reports: ReportWriter
    unmanaged: UnmanagedUpdates


def init(
    backend: str | None = None,
    *,
    symmetric: bool = False,
    on_rank_change: Callable[[int, int], None] | None = None,
) -> Run:
    """Join the job. Call this once, instead of `torch.distributed.init_process_group`.

    The script is protected when it is started by `keepstep run`. It runs unprotected, with a notice, under
    `torchrun` or `python`, with `KEEPSTEP_DISABLE=1`, or if PyTorch lacks a required feature. On a spare,
    this
    call blocks until the spare is needed, unless `symmetric` is set.

    Args:
        backend: A `torch.distributed` backend string, or `"auto"` for NCCL where CUDA is available and gloo
            elsewhere. With NCCL, the worker's GPU becomes the current device. By default, protected ranks
            train on the CPU.
        symmetric: Declare that every rank builds the same model and process groups. A spare can then build
            the model and warm up in advance (a hot spare), and replace any rank.
        on_rank_change: Called as `on_rank_change(old, new)` when a hot spare is assigned a rank other than
            the one it was built as. Use it to update what the script derived from its rank.

    Returns:
        This process's `Run`.

    Raises:
        UsageError: If called twice, after `torch.distributed` was initialized, or while a process spawned by
            `multiprocessing` imports the script.
        ProtectionError: If the node's agent is unreachable or rejects this worker.

    Example:
        ```python
        run = keepstep.init(backend="auto")
        model = DistributedDataParallel(Net().to(run.device))
        ```
    """
    global _current
    if _current is not None:
        raise UsageError("keepstep.init() was called twice in one process: call it once, at the start.")
    mode.choose_model_aware()
    launched = "KEEPSTEP_SOCKET" in os.environ
    if launched:
        # multiprocessing uses the same flag to detect that a new process is still importing the script.
        if getattr(multiprocessing.current_process(), "_inheriting", False):
            raise UsageError(SPAWNED)
        output.tolerate_full_disk()
    disabled = os.environ.get("KEEPSTEP_DISABLE") == "1"
    backend = devices.resolve_backend(backend)
    if disabled or not launched:
        devices.select_cuda_device(backend)
        passthrough.start(backend, "KEEPSTEP_DISABLE=1" if disabled else "not started by `keepstep run`")
        _current = Run(None)
        return _current
    if reason := _why_unprotected(backend):
        devices.select_cuda_device(backend)
        passthrough.start_in_job(backend, reason)
        _current = Run(None)
        return _current
    _current = _init_protected(backend, symmetric and supports_hot_spares(), on_rank_change)
    return _current


def _why_unprotected(backend: str | None) -> str | None:
    if UNPROTECTED_VARIABLE in os.environ:
        return "the job has restarted without protection"
    reason = why_self_test_fails(MODEL_AWARE_PART)
    if reason is None and "nccl" in (backend or ""):
        return why_unavailable(NCCL) or why_self_test_fails(NCCL_PART)
    return reason


@script_timers.held()
def _init_protected(
    backend: str | None, symmetric: bool, on_rank_change: Callable[[int, int], None] | None
) -> Run:
    session = ModelAwareSession(Identity.from_environment())
    progress, faults, migration_source = (
        LoopProgress(),
        Faults.from_environment(session),
        ModelAwareMigrationSource(session),
    )
    session.subscribe(ServeMigration, lambda message: migration_source.begin(message.target))
    session.subscribe(KeepPerRank, lambda message: session.protected.diverged.pending.extend(message.names))
    spare_check = start_session(session, progress, MODEL_AWARE)
    track_schedulers()
    script_files.watch_databases()
    if dist.is_initialized():
        raise UsageError(mode.ALREADY_INITIALIZED)
    session.device_type = "cuda" if backend is not None and "nccl" in backend else "cpu"
    if session.device_type == "cuda":
        configure_nccl(session)
    session.segment.enter(Phase.PARKED)
    spare_check.run_initial_check()
    if session.device_type == "cuda":  # after the check, which reports a faulty GPU as such
        devices.select_cuda_device(backend)
    session.link.send(WorkerIdle(worker=session.worker, readiness="warm", pid=os.getpid()))
    generation = session.await_rank(symmetric=symmetric)
    session.segment.enter(Phase.SETUP)
    groups = session.groups
    groups.connect_new = functools.partial(connect_new_group, session)
    if generation is not None and generation.fresh and not generation.checkpoint:
        sandboxing.leave_sandbox(session.log)  # the script starts anew, as under torchrun
    else:
        sandboxing.contain(resumes=generation is not None and generation.fresh)
    if generation is not None and generation.fresh:
        rank = rank_in(session, generation)
        # If this generation follows an incident, the first commit closes it.
        progress.resumption_due = generation.number > 0
        groups.replay_log = ReplayLog()
        start_fresh(session, generation)
    else:
        rank = _warmup_rank(session) if generation is None else rank_in(session, generation)
        session.warming_up = True
        groups.set_state(warming_up=True)
        groups.replay_log = fetch_replay_log(session, rank)
    set_rank_environment(rank, provisional=generation is None)
    with group_setup(session):
        device_types = ["cpu", "cuda"] if session.device_type == "cuda" else ["cpu"]
        register(groups, devices=device_types, backend=backend)
        guard_new_groups(session)
        track_ddp_wrappers()
        track_joins()
        dist.init_process_group(
            BACKEND_NAME, store=create_default_store(session), rank=rank, world_size=session.world_size
        )
    if not session.warming_up:
        session.dispatch(Connected(generation=session.generation_number))
    reports = ReportWriter(session.identity.run_dir, session.worker, session.world_size)
    unmanaged = UnmanagedUpdates(session, reports)
    promotion = Promotion(session, rank, on_rank_change, symmetric=symmetric)
    return Run(_Worker(session, progress, faults, migration_source, promotion, reports, unmanaged))


def _warmup_rank(session: ModelAwareSession) -> int:
    if session.prepare is not None:
        priority.deprioritize()
        return session.prepare.rank
    assert session.standby is not None
    return session.standby.rehearse_rank


def _end_setup(session: ModelAwareSession) -> None:
    """End the setup phase. From here on, collectives outside a step or an aside are rejected."""
    ddp.install_bucket_groups(with_wrappers(session.protected.modules.values()))
    session.groups.set_state(place=ScriptPlace.OUTSIDE)
    protected = session.protected
    if warning := devices.other_gpu_warning({**protected.parameters(), **protected.buffers()}):
        session.log(f"warning: {warning}")
        protected.inexact.mark(warning)


class Run:
    """A training run in one worker process. Created by `keepstep.init()`.

    Register state with `protect`, train in the loop of `steps`, then save the result with `finish`. Without
    `keepstep run` the same script works, but failures are not recovered.

    Example:
        ```python
        run = keepstep.init()
        run.protect(model=model, optimizer=optimizer)
        for step in run.steps(loader, epochs=3):
            with step as batch:
                model(batch).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        run.finish(lambda: torch.save(model.state_dict(), "final.pt"))
        ```
    """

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
        self._warned_of_gpus = False
        self._warned_of_report = False
        self._collectives_at_end: int | None = None  # this rank's count when it left the loop

    # ---- properties -----------------------------------------------------------------------------

    @property
    def is_protected(self) -> bool:
        """Whether the job could recover from the failure of any one rank, as far as this rank knows.

        The value can change during training, and ranks see a change at slightly different times. Do not make
        a collective depend on it.

        Example:
            ```python
            if run.rank == 0 and not run.is_protected:
                print("running without fault tolerance")
            ```
        """
        session = self._session
        if session is None or session.groups.observing or session.checks.failing:
            return False
        alone = session.world_size == 1 and session.link.welcome.redundancy == "off"
        return session.job_protected and not (self._looped and alone)

    @property
    def live(self) -> bool:
        """Whether this process runs a rank. False while a spare or a replacement warms up.

        A warm-up runs the setup code and the first steps with untrained weights. A sandbox keeps it from
        changing files. Use this property to guard other side effects, such as logging to a tracker's server.

        Example:
            ```python
            if run.rank == 0 and run.live:
                wandb.init(id=run_id, resume="allow")
            ```
        """
        if self._worker is None:
            return True
        return self._worker.session.live

    @property
    def rank(self) -> int:
        """The global rank of this process.

        On a hot spare the value is provisional, and may change when the spare is promoted.

        Example:
            ```python
            sampler = DistributedSampler(dataset, run.world_size, run.rank)
            ```
        """
        return dist.get_rank() if dist.is_initialized() else self._rank

    @property
    def world_size(self) -> int:
        """The number of ranks, excluding spares. It never changes in a process: a resize restarts the script.

        Example:
            ```python
            global_batch_size = batch_size * run.world_size
            ```
        """
        return self._world_size

    @property
    def device(self) -> torch.device:
        """The device to train on: this worker's GPU, or the CPU.

        It is the CPU if CUDA is unavailable, or if a protected run was initialized without NCCL.

        Example:
            ```python
            model = Net().to(run.device)
            ```
        """
        if not torch.cuda.is_available():
            return torch.device("cpu")
        if self._session is None or self._session.device_type == "cuda":
            return devices.local_cuda_device()
        if not self._warned_of_gpus:
            self._warned_of_gpus = True
            self._session.log(GPUS_UNUSED)
        return torch.device("cpu")

    # ---- state ----------------------------------------------------------------------------------

    def protect(self, *, per_rank: dict[str, Any] | None = None, **objects: Any) -> None:
        """Register state to restore on a replacement worker.

        Call this before `steps`, once or several times. State is restored into the registered objects
        themselves. Unregistered objects keep the state that the script's setup code gave them. In an
        unprotected run this method does nothing.

        Args:
            per_rank: State that differs between ranks, by name. It is saved at every step.
            **objects: Replicated state, by name: modules, optimizers, schedulers, a `GradScaler`, tensors,
                dicts,
                lists, or any object with `state_dict` and `load_state_dict`.

        Raises:
            UsageError: If an object is unsupported, the per-rank state exceeds its size limit, or the loop
                has
                started. After the first few steps, a late call turns protection off instead.

        Example:
            ```python
            counters = {"tokens": 0}  # equal on all ranks
            local = {"padding": 0}  # differs between ranks
            run.protect(model=model, optimizer=optimizer, counters=counters, per_rank={"local": local})
            ```
        """
        if self._worker is None:
            return
        session = self._worker.session
        if self._looped:
            session.unsupported("run.protect() after run.steps(): register all state before the loop.")
            return
        session.protected.add(**objects)
        if per_rank:
            session.protected.add_per_rank(**per_rank)
            check_per_rank(session.protected, session.link.welcome.record_bytes)
        self._worker.faults.at("setup")

    def on_promote(self, work: Callable[[int], None]) -> Callable[[int], None]:
        """Register a callback to run when this worker takes over a rank, after a failure or in a migration.

        The callback runs after the rank's state has been restored and before the worker's first step. If the
        worker fails during the callback, its replacement runs it again. It never runs in an unprotected run.

        Args:
            work: Called with the rank. Callbacks run in the order of registration.

        Returns:
            `work`, so that this method can be used as a decorator.

        Raises:
            UsageError: If the loop has started.

        Example:
            ```python
            @run.on_promote
            def reopen_log(rank: int) -> None:
                logging.basicConfig(filename=f"rank-{rank}.log", force=True)
            ```
        """
        if self._looped:
            raise UsageError("run.on_promote() after run.steps(): call it before the loop.")
        self._on_promote.append(work)
        return work

    def _promoted(self) -> None:
        self._rank = self.rank
        set_rank_environment(self.rank)
        for work in self._on_promote:
            work(self.rank)

    # ---- the loop -------------------------------------------------------------------------------

    def batch_sampler(
        self,
        dataset: Sized,
        global_batch_size: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
    ) -> GlobalBatchSampler:
        """Return a batch sampler whose global batches are the same at every world size.

        Each rank gets a share of every batch. If the world size does not divide the batch, shares differ by one
        sample, so scale the summed loss as in the example instead of taking its mean.

        Args:
            dataset: A map-style dataset that is the same on all ranks.
            global_batch_size: The samples in one batch of all ranks together.
            shuffle: Use another order in each epoch, the same as `DistributedSampler`.
            seed: The seed of that order. It must be equal on all ranks.
            drop_last: Drop a short last batch. Otherwise it is padded if it has fewer samples than there are ranks.

        Returns:
            The `batch_sampler` for a `DataLoader`.

        Raises:
            UsageError: If `dataset` has no length, or `global_batch_size` is less than the world size.

        Example:
            ```python
            loader = DataLoader(dataset, batch_sampler=run.batch_sampler(dataset, 256))
            for step in run.steps(loader, epochs=3):
                with step as (inputs, labels):
                    loss = cross_entropy(model(inputs), labels, reduction="sum")
                    (loss * run.world_size / 256).backward()  # DDP and FSDP2 divide by the world size
            ```
        """
        return GlobalBatchSampler(
            dataset,
            global_batch_size,
            self.world_size,
            self.rank,
            shuffle=shuffle,
            seed=seed,
            drop_last=drop_last,
        )

    def steps(
        self, loader: Any = None, *, epochs: int | None = None, until: int | None = None
    ) -> Iterator[Step] | Iterator[passthrough.PlainStep]:
        """Return the iterator of the training loop. A run has exactly one loop.

        After a failure, the iterator yields the batches since the last committed update again. All ranks must
        make the same number of updates. If both `epochs` and `until` are given, the loop ends at the first
        limit reached.

        Args:
            loader: The source of batches, usually a `DataLoader`. Without one, each step's batch is `None`.
            epochs: The number of passes over `loader`. Defaults to 1, or to no limit if `until` is given.
            until: Stop after this many optimizer updates.

        Returns:
            An iterator that yields one `Step` per batch.

        Raises:
            UsageError: If neither `loader` nor `until` is given, this is the second call, the loader's
                position
                cannot be restored, or the registered state is incomplete or unsupported.

        Example:
            ```python
            for step in run.steps(loader, epochs=3):
                with step as batch:
                    model(batch).mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
            ```
        """
        if loader is None and until is None:
            raise UsageError("run.steps() requires a loader or until=<number of steps>.")
        if loader is not None and epochs is None and until is None:
            epochs = 1
        if self._looped:
            raise UsageError(
                "run.steps() was called twice. A run has one loop: put all training phases in it."
            )
        self._looped = True
        input_recorder.stop()
        worker = self._worker
        if worker is None:
            return iter(passthrough.PlainLoop(loader, epochs, until))
        session = worker.session
        unprotected = functools.partial(self._unprotected_steps, loader, epochs, until)
        if reason := worker.unmanaged.unsupported_reason():
            return unprotected(reason)
        cursor = None if loader is None else cursor_for(session, loader, epochs)
        session.protected.check(symmetric=worker.promotion.symmetric)
        if not session.warming_up:
            session.learn_shard()
        self._loop = Loop(
            session,
            worker.reports,
            progress=worker.progress,
            faults=worker.faults,
            migration_source=worker.migration_source,
            cursor=cursor,
            until=until,
            become_rank=worker.promotion.become_rank,
            on_promoted=self._promoted,
        )
        send_replay_log(session, files=sandboxing.end_setup(is_rank=not session.warming_up))
        patch_pipeline_schedules()
        if not session.warming_up:
            _end_setup(session)
            self._loop.resume()
        session.groups.close_loop = self._close_loop
        return watch_unregistered(self._iterate(worker, self._loop, unprotected), session, loader)

    def _iterate(
        self, worker: _Worker, loop: Loop, unprotected: Callable[[str], Iterator[Any]]
    ) -> Iterator[Step]:
        session = worker.session
        if reason := worker.unmanaged.unsupported_reason():  # join() was entered after run.steps() was called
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
                if session.groups.place is ScriptPlace.OUTSIDE:
                    self._collectives_at_end = session.groups.collectives
                    session.groups.set_state(place=ScriptPlace.AFTER_BREAK)
                raise

    def _unprotected_steps(
        self, loader: Any, epochs: int | None, until: int | None, reason: str
    ) -> Iterator[passthrough.PlainStep]:
        assert self._worker is not None
        if (path := self._worker.session.checkpoints.to_load) is not None:
            self._worker.session.checkpoints.reject(
                f"this loop cannot resume from {path}, because it is not protected: {reason}", damaged=False
            )
        self._loop = None
        self._worker.unmanaged.start_unprotected_loop(reason)
        return iter(passthrough.PlainLoop(loader, epochs, until))

    def _close_loop(self) -> None:
        """After a `break`, wait until every rank has left the loop."""
        assert self._loop is not None
        session, progress = self._loop.session, self._loop.progress
        if not progress.final_barriers and has_invalid_results(session, progress):
            session.terminate("the script left its loop based on an aborted step", status=EXIT_PEER_LOST)
        while not progress.final_barriers:
            self._loop.pass_final_barrier()
        session.set_past_barriers(True)

    def report(self, **values: Any) -> None:
        """Record metrics of the current step. Call this before `optimizer.step()`.

        The values are appended as one JSON line to `reports/rank-<rank>.jsonl` in the run directory. If a
        retried step has several lines, the last one is valid. Calls are ignored during a warm-up, and if the
        script was not started by `keepstep run`.

        Args:
            **values: Numbers or one-element tensors, by name. The names `step`, `generation`, `worker`,
                `time_s`,
                `final`, `fingerprint` and `resumed` are reserved.

        Raises:
            UsageError: If a value is not a number, a name is reserved, or the call follows `optimizer.step()`
                in
                the same block. After the first few steps, an invalid call is ignored instead, with one
                    warning.

        Example:
            ```python
            with step as batch:
                loss = model(batch).mean()
                loss.backward()
                run.report(loss=loss.item())
                optimizer.step()
            ```
        """
        worker = self._worker
        if worker is None or not worker.session.live:
            return
        try:
            if self._loop is not None and self._loop.in_block and self._loop.barrier.passed:
                raise UsageError(LATE_REPORT)
            worker.reports.add(values)
        except UsageError as error:
            if worker.session.segment.step <= LAST_REJECTED_STEP:
                raise
            if not self._warned_of_report:
                self._warned_of_report = True
                worker.session.log(at_script_line(f"ignored: {error}"))

    def finish(self, work: Callable[[], None]) -> None:
        """Run `work` on rank 0 after the loop, with protection. Call this on every rank.

        The other ranks wait until `work` returns. If rank 0 fails first, its replacement runs `work` again,
        so it must be safe to repeat. Several calls run in order. Collectives between the loop and this call
        turn protection off.

        Args:
            work: A function without arguments. It must not communicate with other ranks.

        Raises:
            UsageError: In a protected run, if called before `steps`, or if `work` communicates with other
                ranks.

        Example:
            ```python
            run.finish(lambda: torch.save(model.module.state_dict(), "final.pt"))
            ```
        """
        session = self._session
        if session is None or (self._loop is None and session.checks.failing) or not dist.is_initialized():
            if self.rank == 0:  # unprotected: there is no commit barrier to pass
                work()
            return
        if self._loop is None:
            raise UsageError("run.finish() before run.steps(): call it after the loop.")
        if self._collectives_at_end not in (None, session.groups.collectives):
            session.disable_protection(COLLECTIVE_BEFORE_FINISH)
        self._close_loop()
        session.set_past_barriers(False)
        done = False
        self._finishes += 1
        # One barrier ends the loop, plus one per call.
        while self._loop.progress.final_barriers <= self._finishes:
            if self.rank == 0 and not done:
                session.segment.enter(Phase.ASIDE)
                session.groups.set_state(place=ScriptPlace.FINISH)
                try:
                    work()
                except StepInterrupted:
                    pass
                else:
                    done = True
            self._loop.pass_final_barrier()
        session.set_past_barriers(True)
