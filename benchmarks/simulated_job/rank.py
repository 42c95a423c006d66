"""A simulated worker. It calls the shipped exchanges in the order of `TransparentWorker` and `CommitCoordinator`.

Like a Megatron rank on a GPU, it runs collectives on its own tensors. So after a failure every survivor restarts in
place, and all ranks look up their snapshots and mirrors at once.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import socket
import threading
import time
from collections.abc import Mapping
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, NoReturn

import torch.distributed as dist

from benchmarks.simulated_job import backends, tensors, workload
from benchmarks.simulated_job.thread_groups import current_group
from keepstep.checkpoint.writer import CheckpointPart
from keepstep.core import events
from keepstep.core.actions import CheckSpare, StartDrill
from keepstep.core.launch import BOOTSTRAP_VARIABLE, TRANSPARENT
from keepstep.core.types import Generation
from keepstep.core.worker import events as worker_events
from keepstep.transparent.collectives import Collectives
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.mirroring.rebuilder import TransparentRebuilder
from keepstep.transparent.records import CommitRecord, CommitState, RecordCodec, RecordStore, WarmupRoute
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.takeover.migration import TransparentMigrationSource
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.wire.memory.shared_memory import Phase
from keepstep.wire.messages import DumpStacks, Fetched, ReplayLogStored
from keepstep.worker.groups.backend_names import DEFAULT_GROUP_TIMEOUT_S, NcclRequest
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.connections.agent_client import Identity
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.part_writer import PartWriter
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.recovery import fetch, recovery_steps
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.session.startup.joining import rank_in, start_fresh
from keepstep.worker.session.state_report import FINGERPRINT_STEP

PEER_LOST = -1  # the result of a collective that has failed
# Real warm-ups take minutes. This is long enough for the survivors to exit before any replacement joins.
_WARM_UP_S = 3.0
_HISTORY_BYTES = 16 << 10
_FIRST_HISTORY_BYTES = 256 << 10  # that of rank 0 holds the script's modules


class _ThreadSession(TransparentSession):
    def exit_now(self, status: int) -> NoReturn:
        current_group().exit(status)
        raise SystemExit


class SimulatedWorker:
    """One worker, from its start to its exit. `fabric_path` is the socket that stands for the GPUs' network."""

    def __init__(self, environment: Mapping[str, str], table: workload.ModelTable, fabric_path: str) -> None:
        self._table = table
        self._is_spare = environment.get(BOOTSTRAP_VARIABLE) == "spare"
        self._fabric = socket.socket(socket.AF_UNIX)
        self._fabric.connect(fabric_path)
        self._replies = self._fabric.makefile("rb", buffering=256)
        identity = Identity(
            socket_path=environment["KEEPSTEP_SOCKET"],
            token=environment["KEEPSTEP_TOKEN"],
            job=environment["KEEPSTEP_JOB"],
            worker=int(environment["KEEPSTEP_WORKER"]),
            node=environment["KEEPSTEP_NODE"],
            slot=int(environment["KEEPSTEP_SLOT"]),
            segment_path=environment["KEEPSTEP_PAGE"],
            run_dir=environment["KEEPSTEP_RUN_DIR"],
        )
        session = self._session = _ThreadSession(identity)
        session.device_type = "cuda"
        self._progress = LoopProgress()
        self._tensors = tensors.tensor_state(session)
        self._collectives = Collectives(session, self._tensors.peers.shards)
        self._reports = ReportWriter(identity.run_dir, identity.worker)
        self._parts = PartWriter(session, Phase.WAITING)
        self._mirror = TransparentMirror(session, self._tensors)
        self._faults = Faults.from_environment(session)
        self._rebuilder = TransparentRebuilder(session, self._tensors, self._mirror, self._faults)
        self._used_groups: list[Any] = []
        self._script_sockets = 0  # of the script's gloo groups, which it has under torchrun too
        self._is_described = False

    def run(self) -> NoReturn:
        session = self._session
        generation = self._await_rank()
        self._rank = rank_in(session, generation)
        self._codec = RecordCodec(session.identity.token, session.identity.job, self._rank)
        self._records = RecordStore(session, self._codec)
        self._tensors.peers.structure = hashlib.blake2b(b"%d" % self._rank, digest_size=16).hexdigest()
        if generation.fresh:
            self._start(generation)
        else:
            self._take_over()
        self._create_communicators()
        while True:
            self._compute()
            self._commit()
            self._after_update()

    def _send(self, kind: type, **fields: Any) -> None:
        self._session.link.send(kind(worker=self._session.worker, **fields))

    # ---- the start ------------------------------------------------------------------------------

    def _await_rank(self) -> Generation:
        session = self._session
        session.subscribe(
            StartDrill, lambda order: threading.Thread(target=self._pass_drill, args=(order,)).start()
        )
        session.subscribe(CheckSpare, lambda _: self._send(events.SpareChecked, ok=True))
        session.subscribe(DumpStacks, lambda _: None)
        session.start()
        if self._is_spare:
            session.link.fetch("journal", 0)
        self._send(events.ModeChosen, mode=TRANSPARENT)
        self._send(events.SpareChecked, ok=True)
        session.segment.enter(Phase.PARKED)
        self._send(events.WorkerIdle, readiness="warm", pid=os.getpid())
        generation = session.await_rank(symmetric=False)
        assert generation is not None
        session.segment.enter(Phase.SETUP)
        return generation

    def _pass_drill(self, order: StartDrill) -> None:
        _required(self._session.link.fetch("journal", order.rank))
        self._send(events.DrillFinished, drill=order.drill, rank=order.rank, outcome="passed")

    def _start(self, generation: Generation) -> None:
        start_fresh(self._session, generation)
        self._collectives.reconnector.connect(generation)
        self._session.dispatch(worker_events.Connected(generation=generation.number))
        self._create_groups()
        self._start_recovery_thread()
        history_bytes = _HISTORY_BYTES if self._rank else _FIRST_HISTORY_BYTES
        self._send(ReplayLogStored, rank=self._rank, data=bytes(history_bytes))

    def _start_recovery_thread(self) -> None:
        self._recovery = RecoveryThread(
            self._session,
            self._collectives.reconnector,
            self._tensors,
            self._faults,
            self._progress,
            TransparentMigrationSource(self._session),
            self._mirror,
        )
        self._recovery.start()

    def _create_groups(self) -> None:
        for number, group in enumerate(workload.megatron_groups(self._rank, self._session.world_size)):
            options = SimpleNamespace(
                global_ranks_in_group=group.ranks,
                group_rank=group.ranks.index(self._rank),
                group_id=str(number),
                store=dist.HashStore(),
                timeout=timedelta(seconds=DEFAULT_GROUP_TIMEOUT_S),
            )
            # `backends.py` has a stand-in only for PyTorch's earlier backend.
            request = NcclRequest("nccl-legacy", is_lazy=True) if group.uses_nccl else None
            spec = self._collectives.groups.create_group(options, request).spec
            if group.is_used:
                self._used_groups.append(spec)
            if not group.uses_nccl:
                self._script_sockets += len(group.ranks) - 1

    def _create_communicators(self) -> None:
        for key in self._collectives.issuer.table.specs:
            self._collectives.groups._await_members(key)
        link = self._collectives.reconnector.link
        assert link is not None
        for spec in self._used_groups:
            backends.use_for_first_time(link.inners[spec.key], len(spec.ranks))

    # ---- a step ---------------------------------------------------------------------------------

    def _reduce(self, value: int) -> int:
        """Return the largest `value` of all ranks. The message also carries this rank's measurements."""
        process = current_group()
        sockets = len(process.open_sockets()) - 1 + process.simulated_sockets  # without `_fabric`
        arrival = {
            "value": value,
            "knows_replicas": self._tensors.peers.own is not None,
            "extra_sockets": sockets - self._script_sockets - (self._session.world_size - 1),
        }
        self._fabric.sendall(json.dumps(arrival).encode() + b"\n")
        return int(self._replies.readline())

    def _compute(self) -> None:
        session = self._session
        session.segment.enter(Phase.STEP)
        self._collectives.issuer.log.is_replayable = False  # as after a direct collective
        fabric = session.fabric
        assert fabric is not None
        if self._reduce(0) == PEER_LOST:
            fabric._hung_up("127.0.0.1")
            with session.lock:
                session.lock.wait_for(lambda: False)  # behind its GPU, until the recovery thread exits

    def _commit(self) -> None:
        session = self._session
        lineage = session.next_lineage
        peers = self._tensors.peers
        peers.collect()
        peers.announce({"node": peers.node})
        self._record = CommitRecord(
            CommitState(
                step=session.machine.step_count,
                site="train.py",
                heap=(tensors.shard_contents(self._rank, lineage),),
                tensors=(peers.export(),),
                groups=self._collectives.groups.state(),
            ),
            WarmupRoute(),
        )
        self._records.store(self._record, lineage.step, lineage.digest)
        session.backup.wait_for_backup()
        point: Any = SimpleNamespace(optimizer=self._table.optimizer, has_arguments=False)
        self._mirror.before_barrier(point, lineage, stored=True)
        (entry,) = session.dispatch(worker_events.GradientsCompleted())
        assert isinstance(entry, worker_events.EnterBarrier)
        session.segment.enter(Phase.GATE)
        pending = self._reduce(session.checkpoints.encode(entry.pending))
        session.dispatch(worker_events.BarrierPassed(pending=session.checkpoints.decode(pending)))
        self._records.mark_committed()
        self._collectives.commit()
        session.groups.set_state(place=ScriptPlace.STEP)

    def _after_update(self) -> None:
        session = self._session
        self._tensors.peers.poll()
        self._tensors.peers.contribute(self._table.layout, self._rank)
        session.dispatch(worker_events.BlockEnded())
        step = session.segment.step = session.machine.step_count
        if self._progress.resumption_due:
            self._progress.resumption_due = False
            recovery_steps.report_resumed(session, self._reports)
        self._reports.flush(self._rank, step - 1, session.generation_number)
        if not self._is_described and step >= FINGERPRINT_STEP:
            self._describe(step)
        if session.checkpoints.due:
            self._parts.save(lambda should_copy: self._part())
        self._mirror.after_update(described=self._is_described)

    def _describe(self, step: int) -> None:
        self._is_described = True
        rank = self._rank
        shard = self._tensors.peers.shard()
        if step == FINGERPRINT_STEP:
            self._send(events.FingerprintTaken, rank=rank, step=step, shard=shard, digest=shard)
        parts = (dataclasses.replace(self._table.summary, identity=shard),)
        self._send(
            events.StateDescribed, rank=rank, step=step, shard=shard, place="", parts=parts, uses_gpu=True
        )
        _required(self._session.link.fetch("journal", 0))  # each rank compares its files with those of rank 0
        self._send(events.InputsCompared)
        role = "other" if rank % workload.RANKS_PER_NODE else "first on its node" if rank else "first"
        self._send(events.CensusTaken, ok=True, step=step, drill_address="simulated", traits=(role,))

    def _part(self) -> CheckpointPart:
        lineage = self._session.machine.lineage
        return CheckpointPart(
            rank=self._rank,
            world_size=self._session.world_size,
            step=lineage.step,
            lineage=lineage.digest,
            mode=TRANSPARENT,
            pieces=self._table.pieces(self._rank),
            blobs={"record": [chunk.data for chunk in self._codec.encode(self._record)]},
        )

    # ---- a takeover, as in `Replacement` --------------------------------------------------------

    def _take_over(self) -> None:
        session = self._session
        session.warming_up = True
        session.groups.set_state(warming_up=True)
        _required(session.link.fetch("journal", self._rank))
        newest = _required(fetch.retry_lookup(lambda: fetch.fetch_newest_record(session, self._rank)))
        self._tensors.peers.load(self._codec.decode(newest).state.tensors[0])
        self._create_groups()
        time.sleep(_WARM_UP_S)
        self._start_recovery_thread()
        self._recovery.receiver = self
        session.groups.set_state(aborted=True)
        session.join()
        with session.lock:
            session.lock.wait_for(lambda: self._recovery.settled)
        lineage = session.machine.lineage
        self._records.store(self._record, lineage.step, lineage.digest)
        self._records.mark_committed()
        recovery_steps.report_assumed(session, ["the state of libraries"])

    def before_vote(self, *, is_held: bool) -> None:
        self._rebuilder.before_vote(is_held=is_held)

    def journal_of(self, step: int) -> tuple[bytes, ...]:
        return ()

    def receive(
        self, generation: Generation, action: worker_events.ReceiveState | worker_events.RebuildState
    ) -> bool:
        session = self._session
        lineage = action.recovery_plan.lineage
        assert lineage is not None
        planned = fetch.retry_lookup(lambda: fetch.fetch_record(session, self._rank, lineage.digest))
        self._record = self._codec.decode(_required(planned))
        self._collectives.groups.load_state(self._record.state.groups)
        self._collectives.issuer.go_live()
        session.warming_up = False
        session.dispatch(worker_events.CopyStarted())
        reader = self._rebuilder._lookup.reader_for(lineage)
        expected = tensors.shard_contents(self._rank, lineage)
        if self._record.state.heap != (expected,) or tensors.read_shard(reader) != expected:
            raise AssertionError(f"rank {self._rank} has received the state of another rank or step")
        self._rebuilder._lookup.close()
        session.dispatch(worker_events.CopyCompleted())
        session.segment.step = session.machine.step_count
        result = recovery_steps.TransferResult(len(expected), 0.0, (), bit_exact=True, mirror=reader.node)
        recovery_steps.report_received(session, generation, result)
        return True


def _required(answer: Fetched) -> bytes:
    if answer.data is None:
        raise AssertionError(f"a lookup has missed what exists: {answer.detail}")
    return answer.data
