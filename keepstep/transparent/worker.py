"""A worker in transparent mode: joins the job when the script initializes its process group."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from keepstep.core.checkpoints.types import CHANGES_FLAG
from keepstep.core.events import BackwardPassesCounted, CensusTaken, LimitsNoticed, WorkerIdle
from keepstep.core.launch import TRANSPARENT
from keepstep.core.types import Generation
from keepstep.core.worker.events import Connected
from keepstep.transparent import backward_loss, notices, recapture, sandbox, unprotected
from keepstep.transparent.capture import CommitPoint, ScriptState
from keepstep.transparent.census.service import Census
from keepstep.transparent.changes.report import RateReport
from keepstep.transparent.checkpointing import start
from keepstep.transparent.checkpointing.resumption import Resumption, reject_other_mode
from keepstep.transparent.checkpointing.saving import SnapshotCheckpointer
from keepstep.transparent.collectives import Collectives
from keepstep.transparent.collectives.store import default_store
from keepstep.transparent.commit.coordinator import CommitCoordinator
from keepstep.transparent.drill.source import DrillSource
from keepstep.transparent.loaders import rereading
from keepstep.transparent.loaders.copies import keeper
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.mirroring.rebuilder import TransparentRebuilder
from keepstep.transparent.process import compiler_loading, gpu_choice, launch, script_environment
from keepstep.transparent.records import CommitRecord, RecordCodec, RecordStore
from keepstep.transparent.restarting.service import restart_evidence
from keepstep.transparent.sandbox import early_warm_up
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.inputs.watch import RankInputs
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.snapshot import Heap
from keepstep.transparent.takeover.migration import TransparentMigrationSource
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.transparent.takeover.replacement import Replacement
from keepstep.transparent.takeover.sequence import Takeover
from keepstep.transparent.takeover.warmup import Restored
from keepstep.transparent.tensors import TensorState
from keepstep.transparent.undo.service import ScriptFiles
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.backup.buffers import BufferClient
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.process import output
from keepstep.worker.process.connections.agent_client import Identity
from keepstep.worker.process.cuda_graphs import is_capturing
from keepstep.worker.process.devices import gpu_of, has_current_context, shown_gpu
from keepstep.worker.process.timers.table import script_timers
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.rank_environment import set_rank_environment
from keepstep.worker.session.startup.joining import configure_nccl, rank_in, start_fresh, start_session
from keepstep.worker.tensors.device_budget import budget_of

_NO_PROGRESS = (
    "warning: the script has ended without training a step after the resume. Its start time and its limits are "
    f"those of the saved run, unless you pass {CHANGES_FLAG}"
)


class TransparentWorker:
    """This process as a rank or as a replacement. The constructor blocks until it has a rank."""

    def __init__(self, backend: str | None) -> None:
        output.tolerate_full_disk()
        with contextlib.suppress(OSError, RuntimeError):  # it is tried again, on any free port
            default_store().serve_early()
        session = self._session = TransparentSession(Identity.from_environment())
        uses_nccl = "nccl" in backend.lower() if backend else torch.cuda.is_available()
        session.device_type = "cuda" if uses_nccl else "cpu"
        session.gpu = shown_gpu(None) if uses_nccl else None
        progress = LoopProgress()
        faults = Faults.from_environment(session)
        generation = self._await_generation(progress)
        self._rank = self._choose_rank(generation)
        set_rank_environment(self._rank)
        restart_evidence.send = session.link.send
        rereading.report_to(
            session.link.send, worker=session.worker, rank=self._rank, world_size=session.world_size
        )
        keeper.open(BufferClient(session.directory), self._rank, session.log)

        tensors = TensorState(session)
        collectives = Collectives(session, tensors.peers.shards)
        tensors.inject(faults)
        recapture.attach(collectives.issuer, faults)
        script = self._script = ScriptState(Heap(tensors.storages), tensors, collectives)
        self._inputs = RankInputs(
            process_inputs(),
            worker=session.worker,
            rank=self._rank,
            world_size=session.world_size,
            send=session.link.send,
        )
        session.checks.on_disabled = self._stop_protecting
        if session.groups.observing:
            collectives.stop_logging()
        fresh = generation is not None and generation.fresh
        stored = start.take()
        self._resumed_step = None if stored is None or stored.with_changes else stored.header.step
        if stored is None and session.checkpoints.to_load is not None:
            reject_other_mode(session, self._rank)
        if generation is not None and fresh:
            # If this generation follows an incident, the first commit closes it.
            progress.resumption_due = generation.number > 0
            start_fresh(session, generation)
            if stored is None:
                self._connect(generation)
                backward_loss.passes.start(self._report_passes)
        codec = RecordCodec(session.identity.token, session.identity.job, self._rank)
        mirror = TransparentMirror(session, tensors)
        migration = TransparentMigrationSource(session)
        recovery = RecoveryThread(
            session, collectives.reconnector, tensors, faults, progress, migration, mirror
        )
        self._has_checked_gpu = False
        self._notices: tuple[str, ...] = ()
        self._drills = DrillSource(session, script, self._rank)
        census = Census(script.heap, self._report_census)
        self._saver = SnapshotCheckpointer(session, script, census, self._rank, recovery.early_abort)
        script_files = ScriptFiles(session, lambda: launch.original().directory)
        self._commits = CommitCoordinator(
            session,
            script,
            recovery,
            store=RecordStore(session, codec),
            script_files=script_files,
            mirror=mirror,
            census=census,
            inputs=self._inputs,
            saver=self._saver,
            drills=self._drills,
            faults=faults,
            progress=progress,
        )
        self._source: Replacement | Resumption | None = None
        if stored is not None or not fresh:
            script_environment.keep_own_placement()
            session.warming_up = True
            session.groups.set_state(warming_up=True)
        if stored is not None:
            self._source = Resumption(
                session, script, recovery, stored, self._saver.observer, self._inputs, self._end_takeover
            )
        elif not fresh:
            rebuilder = TransparentRebuilder(session, tensors, mirror, faults)
            self._source = Replacement(
                session, script, recovery, rebuilder, codec, script_files, self._rank, self._end_takeover
            )
            collectives.issuer.on_diverged = self._source.on_diverged
        self._takeover = None if self._source is None else Takeover(script, self._source)
        if stored is not None and start.own_check is not None:
            start.own_check.attach(session, collectives)

    def _await_generation(self, progress: LoopProgress) -> Generation | None:
        """Report to the agent and wait for a rank. Returns None in the target of a migration."""
        session = self._session
        spare_check = start_session(session, progress, TRANSPARENT)
        if session.device_type == "cuda":
            configure_nccl(session)
        session.segment.enter(Phase.PARKED)
        spare_check.run_initial_check()
        session.link.send(WorkerIdle(worker=session.worker, readiness="warm", pid=os.getpid()))
        generation = session.await_rank(symmetric=False)
        session.segment.enter(Phase.SETUP)
        return generation

    def _choose_rank(self, generation: Generation | None) -> int:
        session = self._session
        if generation is not None:
            early_warm_up.end()  # a restarted agent does not repeat the `Prepare` that has begun one
            return rank_in(session, generation)
        assert session.prepare is not None
        return session.prepare.rank

    def _connect(self, generation: Generation) -> None:
        session = self._session
        try:
            self._script.collectives.reconnector.connect(generation)
        except (RuntimeError, OSError) as error:
            session.groups.abort(f"setup: {error}")
            session.await_restart()
        session.dispatch(Connected(generation=generation.number))

    def _stop_protecting(self) -> None:
        self._session.groups.observing = True
        self._inputs.stop()
        self._script.collectives.stop_logging()

    def _report_census(self, passed: bool, detail: str) -> None:
        session = self._session
        step = session.machine.step_count
        address = self._drills.address()
        traits = self._drills.traits()
        session.link.send(
            CensusTaken(
                worker=session.worker,
                ok=passed,
                detail=detail,
                step=step,
                drill_address=address,
                traits=traits,
            )
        )

    def _report_passes(self, passes: int) -> None:
        self._session.link.send(BackwardPassesCounted(worker=self._session.worker, passes=passes))

    def _report_notices(self) -> None:
        if unsent := notices.take_unsent():
            # The agent resends only the newest event, so each has the earlier notices too.
            self._notices += tuple(unsent)
            self._session.link.send(LimitsNoticed(worker=self._session.worker, notices=self._notices))

    # ---- the script's calls ---------------------------------------------------------------------

    def init_process_group(self, original: Callable[..., None], backend: str | None, **options: Any) -> None:
        """Create the default process group."""
        if self._session.gpu is not None and options.get("device_id") is not None:
            self._use_gpu(shown_gpu(options["device_id"]))
        self._script.collectives.groups.init_process_group(original, backend, self._rank, **options)

    def _use_gpu(self, gpu: torch.device) -> None:
        self._session.gpu = gpu
        if isinstance(fabric := self._session.fabric, NcclFabric) and fabric.device.index is None:
            fabric.device = gpu

    def _check_gpu(self, gpu: torch.device, optimizer: Optimizer) -> None:
        """Report the GPU that a rank starts on. A replacement gives up its rank if it is not on its slot's."""
        self._has_checked_gpu = True
        # An optimizer may be offloaded. But a job on CPUs has a context too, if it pins memory.
        if gpu_of(optimizer) is None and not (self._session.gpu and torch.cuda.memory_allocated(gpu)):
            return
        if isinstance(self._source, Replacement):
            if reason := gpu_choice.why_gpu_is_wrong(gpu.index):
                self._source.fail(reason, retry=True)
        elif choice := gpu_choice.describe_choice(self._session.worker, gpu.index):
            self._session.link.send(choice)

    @property
    def tensor_state(self) -> TensorState:
        """The state that decides which calls of `step()` are commit points."""
        return self._script.tensors

    def unsupported(self, reason: str) -> None:
        """Let the job continue without protection."""
        if not self._session.live:
            return
        self._session.unsupported(reason)
        # No commit point may follow, as when the script steps in its backward pass or replays a graph.
        unprotected.remove_hooks()
        if is_capturing():
            unprotected.after_graph_capture(self._commits.release)

    def before_update(self, point: CommitPoint) -> Restored | None:
        """Handle a commit point. Returns None if the update must be applied, and `after_update` called."""
        restart_evidence.before_update()
        backward_loss.passes.stop()
        self._report_notices()
        default_store().at_commit_point()
        if not self._session.checks.disabled:
            self._saver.inspect(point)
            compiler_loading.publish_compiler_settings()
        if has_current_context():  # the hooks have selected the optimizer's GPU, if it has one
            gpu = torch.device("cuda", torch.cuda.current_device())
            if self._session.gpu not in (None, gpu):
                self._use_gpu(gpu)
            if not self._has_checked_gpu:
                self._check_gpu(gpu, point.optimizer)
            if self._session.live and not self._session.groups.observing:
                budget_of(gpu).step_ended()
        if self._takeover is None:
            self._commits.before_update(point)
            return None
        if start.own_check is not None and not start.own_check.at_commit_point(point):
            return None
        with script_timers.held():
            return self._takeover.before_update(point)

    def after_update(self, optimizer: Optimizer) -> None:
        """End a commit point."""
        (self._takeover or self._commits).after_update(optimizer)

    def _end_takeover(
        self, record: CommitRecord, optimizer: Optimizer, rate_report: RateReport | None = None
    ) -> None:
        self._commits.resume(record, optimizer, rate_report)
        self._source = self._takeover = None

    def script_ended(self, *, succeeded: bool) -> None:
        """Wait for the other ranks if the script has succeeded."""
        self._report_notices()
        if self._source is not None:
            self._source.fail(sandbox.why_no_step(), retry=not succeeded)
        if succeeded:
            if self._rank == 0 and self._session.segment.step == self._resumed_step:
                self._session.log(_NO_PROGRESS)
            self._commits.finish()
            default_store().before_exit()
