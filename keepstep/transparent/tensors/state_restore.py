"""`StateRestore`: the part of `TensorState` that gives a replacement its tensors and verifies a recovery."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import torch
from torch.optim import Optimizer

from keepstep.core.replicas.comparison import list_names
from keepstep.core.worker.events import ReceiveState
from keepstep.errors import ProtectionError
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.optim import optimizers
from keepstep.transparent.tensors.restoring.download import Connection, PieceSource, ReplicaConnection, verify
from keepstep.transparent.tensors.restoring.rebuild import MIRRORED, MirroredTensors, rebuild
from keepstep.transparent.tensors.restoring.restore import Copied, TensorRestore, advance_generators
from keepstep.transparent.tensors.serving.source import MAX_SOURCES, preferred_sources, state_key
from keepstep.transparent.tensors.state_part import StateContext, TensorStatePart
from keepstep.transparent.tensors.state_serving import StateServing
from keepstep.transparent.tensors.storages import pages
from keepstep.transparent.tensors.storages.layout import OptimizerValues
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.session.recovery.recovery_steps import TransferResult
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.transfer import TransferCancelledError, TransferError

_ATTEMPTS = 3  # per source, which makes a new offer whenever its script spoils one


class StateRestore(TensorStatePart):
    """Fills the restored storages from a replica, a mirror or a stored copy.

    Methods run on the training thread, or while it waits, unless noted.

    Attributes:
        current: The restore in progress, from `begin_restore` to the next capture.
        has_received: Whether this process has taken on another one's tensors.
        on_chunk: Called for each chunk that arrives.
    """

    def __init__(self, context: StateContext, serving: StateServing) -> None:
        super().__init__(context)
        self._serving = serving
        self.current: TensorRestore | None = None
        self.has_received = False
        self.on_chunk: Callable[[], None] = lambda: None
        self._unverified: tuple[int, str, list[str]] | None = None  # source, its address, and regions

    def learn_replicas(self, record: Sequence[bytes]) -> None:
        """Learn the replica sets from a result of `after_capture`, because no member may be left that knows them."""
        if not self._peers.export():
            self._peers.load(pages.decode(record[:2]).facts["replicas"].encode())

    def begin_restore(self, record: Sequence[bytes], optimizer: Optimizer, *, final: bool) -> None:
        """Call before `Heap.restore`. `final` is False for a waypoint, which no `receive` follows."""
        served_state = self._served
        self.current = restore = TensorRestore(
            pages.decode(record), optimizer, served_state.slots, final=final
        )
        served_state.slots, self._capturer.current = restore.slots, None
        self._capturer.resume(restore.record.facts)
        self._capturer.mirrored = MIRRORED in restore.record.header
        optimizers.continue_numbering(restore.record.facts["optimizers"])

    def _adopt_optimizers(self, restore: TensorRestore) -> dict[int, Optimizer]:
        states = {ordinal: state for (_, ordinal, position), state in restore.states.items() if not position}
        stepping = {restore.record.header["stepping"]: restore.optimizer}
        self._commit_points.adopt(restore.record.facts["optimizers"], states, stepping)
        return self._commit_points.alive()

    def leave_waypoint(self) -> None:
        """End the restore of a waypoint, if one is in progress."""
        if self.current is not None and not self.current.final:
            self._adopt_optimizers(self.current)
            self.current = None

    def receive(self, action: ReceiveState) -> TransferResult:
        """Receive a replica's tensors, after `Heap.restore`. May be repeated in a later generation.

        Raises:
            RestoreError: If no replica has a valid copy. Errors of the transfer and the store propagate.
        """
        session, lineage = self._session, action.recovery_plan.lineage
        store, generation = session.store, session.machine.generation
        if lineage is None or store is None or generation is None:
            raise ProtectionError("asked to receive state without a target")
        started_s, key = time.monotonic(), state_key(session, lineage.digest)
        sources = preferred_sources(generation, action.sources, session.worker)
        errors: list[Exception] = [ProtectionError("the recovery plan has no source")]
        for source in sources[:MAX_SOURCES]:
            connection = ReplicaConnection(session, source, sources, self.on_chunk)
            try:
                copied = self._copy(connection, key, confirm=True)
            except TransferCancelledError:
                raise
            except (RestoreError, TransferError) as error:
                errors.append(error)
                continue
            if source in generation.ranks and (copied.unguarded or self._served.slots.held):
                self._unverified = (source, connection.address, copied.unguarded)
            for reason in copied.inexact:
                session.inexact.mark(reason, once=True)
            return TransferResult(
                copied.size_bytes, time.monotonic() - started_s, tuple(connection.senders), not copied.inexact
            )
        # A source that failed may still have a valid copy in the next generation.
        raise next((error for error in errors if isinstance(error, TransferError)), errors[-1])

    def rebuild(self, source: MirroredTensors) -> None:
        """Take the tensors from a mirror, after `Heap.restore`. Apply the update next, and call `after_update`.

        Raises:
            RestoreError: If the mirror does not match the snapshot. Errors of `source` propagate.
        """
        restore, served_state = self.current, self._served
        assert restore is not None
        with torch.no_grad():
            self._serving.missing_gradients = rebuild(
                restore, source, self._adopt_optimizers(restore), served_state.gradients
            )
        with served_state.lock:
            served_state.slots.settle()
            self._capturer.stepping = optimizers.updated_by(restore.optimizer)
            self._serving.begin_update(
                restore.record.header["digests"], OptimizerValues(self._commit_points.alive())
            )
        self.has_received = True

    def receive_from(self, addresses: Sequence[str], key: str) -> TransferResult:
        """Like `receive`, from a server that offers a result of `export` under `key`."""
        started_s = time.monotonic()
        copied = self._copy(self._connect(addresses[0]), key, confirm=False)
        return TransferResult(copied.size_bytes, time.monotonic() - started_s, (), not copied.inexact)

    def receive_stored(self, source: PieceSource) -> list[str]:
        """Like `receive`, from a stored `served_tensors`. Returns why the result may be inexact."""
        return self._copy(source, "", confirm=False).inexact

    def _connect(self, address: str) -> Connection:
        connection = Connection(self._session, address, self._session.copying.is_set)
        connection.on_chunk = self.on_chunk
        return connection

    def _copy(self, connection: PieceSource, key: str, *, confirm: bool) -> Copied:
        session, restore, served_state = self._session, self.current, self._served
        assert restore is not None
        alive, limit_s = self._adopt_optimizers(restore), timeout_s(session, "offer")
        for attempts_left in reversed(range(_ATTEMPTS)):
            try:
                with torch.no_grad():
                    copied, serial = restore.copy_from(
                        connection, key, limit_s, alive, served_state.gradients
                    )
                if confirm:
                    connection.notify(key, serial)
                if copied.torn:
                    raise TransferError("the replica's script wrote a tensor during the transfer")
                break
            except TransferError:
                if not attempts_left or session.copying.is_set():
                    raise
        if copied.why_wrong:
            session.inexact.mark_wrong(copied.why_wrong)
        if not self.has_received and (reason := advance_generators(copied.update.generators)):
            copied.inexact.append(reason)
        with served_state.lock:
            served_state.retention.volatile.update(copied.volatile)
            served_state.slots.settle()
            served_state.slots.hold()
            stepped = optimizers.updated_by(restore.optimizer)
            served_state.retain(copied.update, copied.layout, stepped, copied.missing)
        self.has_received = True
        return copied

    def missed_writes(self) -> list[str]:
        """Check the large constants in full, and name those that changed without the snapshots noticing."""
        with self._served.lock:
            return self._served.slots.missed_writes()

    def verify_recovery(self) -> str | None:
        """Check the last recovery, and return why it was inexact. Every rank calls this at the next commit point.

        If the tensors differ, it also marks the recovery as wrong.
        """
        served_state, unverified, self._unverified = self._served, self._unverified, None
        self._serving.source.reach_commit_point()
        reasons: list[str | None] = []
        layout, segment = self._served.retention.layout, self._session.segment
        if unverified is not None and layout is None and unverified[2]:
            reasons.append("the script freed its tensors before they were compared with the replica's")
        elif unverified is not None and layout is not None:
            source, address, names = unverified
            wanted = set() if layout.resized() else set(names)
            own = {one.name: one.data for one in layout.regions if one.name in wanted}
            phase = segment.phase
            segment.enter(Phase.WAITING)  # for the source, which may have more to do in this segment
            reasons.append(verify(self._session, source, address, own))
            segment.enter(phase)
        with served_state.lock:
            misused = served_state.gradients.take_misused()
        if misused:
            reasons.append(
                f"the script used the gradients of {list_names(misused)}, which its replica had discarded"
            )
        return "; ".join(filter(None, reasons)) or None

    def cancel_verification(self) -> None:
        """Call before an update, after which the received tensors cannot be compared with their source's."""
        self._unverified = None
