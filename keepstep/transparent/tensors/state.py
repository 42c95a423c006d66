"""`TensorState`: the interface of this package to the commit point, the heap and a recovery."""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec

import torch
from torch import Tensor, UntypedStorage
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from keepstep.core.replicas.comparison import list_names
from keepstep.core.worker.events import ReceiveState, ServeState
from keepstep.errors import ProtectionError
from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.problems import Problem, RestoreError
from keepstep.transparent.tensors import (
    findings,
    interception,
    memory,
    optimizers,
    pages,
    scratch_buffers,
    traits,
)
from keepstep.transparent.tensors.capture import Capturer, OptimizerCapture
from keepstep.transparent.tensors.division import mirrored_optimizers
from keepstep.transparent.tensors.download import Connection, PieceSource, ReplicaConnection, verify
from keepstep.transparent.tensors.gradients import register_watched_classes
from keepstep.transparent.tensors.layout import (
    OptimizerValues,
    StorageLayout,
    StorageRole,
    has_storage,
    local_of,
)
from keepstep.transparent.tensors.peers import Peers
from keepstep.transparent.tensors.rebuild import MIRRORED, MirroredTensors, rebuild
from keepstep.transparent.tensors.restore import Copied, TensorRestore, advance_generators
from keepstep.transparent.tensors.served_state import (
    ServedState,
    ServedTensors,
    UpdateValues,
    used_generators,
)
from keepstep.transparent.tensors.slots import StorageFlag
from keepstep.transparent.tensors.source import MAX_SOURCES, TensorSource, preferred_sources, state_key
from keepstep.wire.shared_memory import Phase
from keepstep.worker.session.recovery_steps import TransferResult, report_inexact
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.tensors import rng
from keepstep.worker.tensors.buffers import host_memory
from keepstep.worker.transfer import TransferCancelledError, TransferError, TransferManifest
from keepstep.worker.transfer.pinned import Buffer

if TYPE_CHECKING:
    from keepstep.worker.groups.store import AgentStore
    from keepstep.worker.session.faults import Faults
    from keepstep.worker.session.session import Session

P = ParamSpec("P")

SMALL_BYTES = 4 << 10  # a smaller CPU storage is its own description
_ATTEMPTS = 3  # per source, which makes a new offer whenever its script spoils one

_states: weakref.WeakSet[TensorState] = weakref.WeakSet()


@functools.cache
def install() -> None:
    """Start tracking optimizers, wrappers, in-place writes and freed memory. Call before the script builds anything."""
    optimizers.track_optimizers()
    register_watched_classes()
    interception.install()
    for module in (torch.cuda, torch.accelerator):
        torch_patches.assign(module, "empty_cache", _freeing_first(module.empty_cache))


def _freeing_first(original: Callable[[], None]) -> Callable[[], None]:
    is_finalizing = sys.is_finalizing  # a script's `__del__` may call it after this module's globals are gone

    @functools.wraps(original)
    def empty_cache() -> None:
        for state in () if is_finalizing() else _states:
            state.free_device_memory()
        original()

    return empty_cache


def _never_raises(
    method: Callable[Concatenate[TensorState, P], None],
) -> Callable[Concatenate[TensorState, P], None]:
    """Turn an error into the end of protection. The script is in a call of its own, and must not see it."""

    @functools.wraps(method)
    def guarded(self: TensorState, /, *args: P.args, **kwargs: P.kwargs) -> None:
        try:
            method(self, *args, **kwargs)
        except Exception as error:
            session = self._session
            session.log(traceback.format_exc())
            reason = f"Keepstep could not keep the optimizer's tensors ({type(error).__name__}: {error})"
            session.checks.disable(reason, session.machine.step_count)
            self.stop()

    return guarded


class TensorState:
    """The tensors of one worker. Methods run on the training thread, or while it waits, unless noted."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._commit_points = optimizers.CommitPoints()
        self._commit_points.on_freed = self.free_device_memory
        self._step_calls = optimizers.StepCalls()
        self._served = ServedState()
        self._served.before_write = self._before_write
        self._source = TensorSource(session, self._served)
        self.peers = Peers(session)
        self._capturer = Capturer(self._served, self._commit_points, self.peers)
        self._capture: OptimizerCapture | None = None  # from `before_capture` to the update
        self._update: UpdateValues | None = None  # during an update
        self._generators: dict[str, Any] = {}
        self._restore: TensorRestore | None = None
        self._received = False
        # Ids of the last capture's tensors that have a gradient and only share a parameter's storage, as in FSDP1.
        self._aliases: set[int] = set()
        self._scratch: dict[int, list[tuple[int, int]]] = {}  # see `scratch_buffers.find`
        self._scratch_parts: dict[int, list[UntypedStorage]] = {}  # those ranges, until the update
        self._missing: Sequence[str] = ()  # gradients for which zeros stand in, from a rebuild to its update
        self._unverified: tuple[int, str, list[str]] | None = None  # source, its address, and regions
        self._on_chunk: Callable[[], None] = lambda: None
        _states.add(self)

    def inject(self, faults: Faults) -> None:
        """Let `faults` fire during transfers."""
        self._source.on_chunk = faults.as_source
        self._on_chunk = functools.partial(faults.at, "transfer_target")

    # ---- optimizers and replicas ----------------------------------------------------------------

    def is_commit_point(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer.step()` is a commit point. Call once per step."""
        self._leave_waypoint()
        return self._commit_points.includes(optimizer, self._issued_collectives())

    def _issued_collectives(self) -> int:
        return self._session.groups.collectives + self._session.groups.faked_collectives

    def continues_step(self, optimizer: Optimizer) -> bool:
        """Return whether this call shares the last commit point. If so, save what its kernels may write unseen."""
        if not self._step_calls.continues(optimizer, self._issued_collectives()):
            return False
        for member in optimizers.family_of(optimizer):
            for parameter in traits.grouped_parameters(member):
                for value in tree_leaves((parameter, member.state.get(parameter))):
                    interception.announce_write(value)
        return True

    def step_returned(self, optimizer: Optimizer, *, is_continuation: bool) -> None:
        """Call at the end of each `step()` that was a commit point or has shared one."""
        self._step_calls.note_return(optimizer, self._issued_collectives(), is_continuation=is_continuation)

    def optimizer_key(self, optimizer: Optimizer) -> int:
        """Return the optimizer's creation order."""
        return optimizers.key_of(optimizer)

    def optimizer_traits(self) -> list[traits.OptimizerTraits]:
        """Return what the heap must capture for `traits.adopt`. Call after `before_capture`."""
        return traits.describe(self._commit_points.members())

    @property
    def is_first_update(self) -> bool:
        """Whether the last capture was at its optimizer's first commit point."""
        return self._capturer.is_first_update

    def why_unverified(self) -> str | None:
        """Return why a replacement's optimizer might compute other results."""
        return findings.native_state(self._commit_points.members())

    def shard(self) -> str:
        """Return a string that is equal exactly on replicas. Any thread."""
        return self.peers.shard()

    def before_rendezvous(self, store: AgentStore) -> None:
        """Publish the replica sets to a new generation."""
        self.peers.publish(store)

    def after_rendezvous(self, store: AgentStore) -> None:
        """Learn the replica sets from the other members."""
        self.peers.adopt(store)

    def learn_replicas(self, record: Sequence[bytes]) -> None:
        """Learn the replica sets from a result of `after_capture`, because no member may be left that knows them."""
        if not self.peers.export():
            self.peers.load(pages.decode(record[:2]).facts["replicas"].encode())

    @property
    def layout(self) -> StorageLayout | None:
        """The optimizers' storages after the last update."""
        return self._served.retention.layout

    def slot_of(self, storage: torch.UntypedStorage) -> int | None:
        """Return the number under which snapshots hold a storage outside the optimizers."""
        entry = self._served.slots.find(storage)
        return None if entry is None else entry.slot

    def constant_row(self, slot: int) -> pages.StorageRow:
        """Return the contents of a storage in a warm-up's last capture."""
        return self._served.slots.constant_row(slot)

    def inline_bytes(self) -> int:
        """Return the size of the storages whose contents are in this package's pages."""
        return self._served.slots.inline_bytes()

    # ---- commit points --------------------------------------------------------------------------

    def before_capture(self, optimizer: Optimizer, stack: Sequence[FrameType] = ()) -> None:
        """Call before each `Heap.capture`."""
        self._leave_waypoint()
        self._restore, self._aliases = None, set()
        self._scratch, self._scratch_parts = scratch_buffers.find(stack, optimizer), {}
        with self._served.lock:
            self._capture = self._capturer.begin(optimizer)
            stand_ins = self._served.gradients.stand_ins(self._capturer.stepping)
        if stand_ins:
            report_inexact(self._session, f"the gradients of {list_names(stand_ins)} were lost")

    def abandon_capture(self) -> None:
        """Call instead of `after_capture` if the capture was interrupted."""
        self._capturer.abandon()
        self._capture = None

    def skip_capture(self) -> None:
        """Call at a commit point without a capture. Nothing is kept for a replacement until the next one."""
        with self._served.lock:
            self._served.slots.hold()  # lets go of the script's tensors
        self.peers.announce({})

    def after_capture(self) -> tuple[tuple[bytes, ...], tuple[Problem, ...]]:
        """Return the pages that belong to the capture, and what cannot be restored. A warm-up has none."""
        assert self._capture is not None
        if self._session.warming_up and not self._received:
            self._capturer.abandon()
            return (), ()
        return self._capturer.finish(self._capture)

    @staticmethod
    def differences(first: Sequence[bytes], second: Sequence[bytes]) -> list[str]:
        """Describe how two results of `after_capture` for the same commit point differ."""
        return pages.differences(first, second)

    @_never_raises
    def before_update(self, optimizer: Optimizer) -> None:
        """Call after the commit barrier. Withdraws any offer."""
        served_state, capture = self._served, self._capture
        with served_state.lock:
            self._source.close_step()
            served_state.update = self._capture = self._update = self._unverified = None
            served_state.unguard()
            served_state.gradients.release()
            served_state.retention.release(keep_layout=self._capturer.release())
            if capture is not None and capture.digests:
                self._begin_update(capture.digests, capture.values)
            self._scratch_parts = {}

    def _begin_update(self, digests: dict[str, int], values: OptimizerValues) -> None:
        self._served.slots.hold()
        before = {owner: {**tree, "state": {}} for owner, tree in values.trees.items()}
        self._update, self._generators = UpdateValues(digests, before=before), rng.capture()

    @_never_raises
    def after_update(self, optimizer: Optimizer) -> None:
        """Call right after the update, before `BlockEnded`."""
        update, self._update = self._update, None
        if update is None:
            return
        update.generators = used_generators(self._generators)
        with self._served.lock:
            update.after, layout = self._capturer.survey(updated=True)
            if traits.defers_update(optimizer):
                self._expect_update(optimizer, layout)
            self._served.retain(update, layout, self._capturer.stepping, self._missing)
        self._missing = ()
        self.peers.poll()
        self.peers.contribute(layout, update.digests["update"])

    def _expect_update(self, optimizer: Optimizer, layout: StorageLayout) -> None:
        """Keep copies of what a deferred update uses. Its collectives and kernels may write unseen."""
        ordinals = {ordinal for ordinal, alive in self._commit_points.alive().items() if alive is optimizer}
        self._served.retention.volatile.update(
            region.name for region in layout.regions if region.ordinal in ordinals
        )
        self._served.gradients.needed.update(
            name for name, parameter in layout.parameters.items() if id(parameter) in self._capturer.stepping
        )

    def stop(self) -> None:
        """Let go of all tensors, because protection is off for good."""
        self._source.close()
        with self._served.lock:
            self._served.release()
            self._scratch_parts = {}
            self._capture = self._update = self._restore = self._capturer.layout = None

    @_never_raises
    def _before_write(self, key: int) -> None:
        """Save a region that the script is about to write. Any thread."""
        if (region := self._served.retention.unsaved(key)) is not None:
            memory.await_stream(region.data)
        with self._served.lock:
            if self._served.update is not None and not self._session.groups.observing:
                self._served.retention.save(key)

    @_never_raises
    def free_device_memory(self) -> None:
        """Move what is retained to the host, if the script has discarded or offloaded some of it."""
        served_state, layout = self._served, self.layout
        if (
            layout is None
            or self._capture is not None
            or threading.current_thread() is not threading.main_thread()
        ):
            return
        if on_device := {id(region.storage) for region in layout.regions if not region.data.is_cpu}:
            with served_state.lock:
                if (
                    not on_device
                    <= StorageLayout(OptimizerValues(self._commit_points.alive())).by_storage.keys()
                ):
                    served_state.spill()
                    self._capturer.layout = None

    # ---- StorageStore ---------------------------------------------------------------------------

    def named(self) -> Mapping[int, Hashable]:
        """Return the names of the objects that the heap must not enter, by id."""
        if self._restore is not None:
            return {id(state): name for name, state in self._restore.states.items()}
        return self._capturer.states

    def resolve(self, name: Any) -> object:
        """Return this process's object for a name from `named`."""
        assert self._restore is not None
        return self._restore.resolve(name)

    def owns_gradient(self, tensor: Tensor) -> bool:
        """Return whether the heap must leave `tensor.grad` alone. Other gradients are ordinary heap state."""
        layout = self._capturer.layout
        if self._restore is None and layout is not None and id(tensor) in layout.parameter_ids:
            return True
        local = local_of(tensor)
        if not (has_storage(local) and tensor.requires_grad) or id(tensor) in self._aliases:
            return False
        if self._restore is None:
            if layout is not None and id(local.untyped_storage()) in layout.by_storage:
                self._aliases.add(id(tensor))
            return False
        # The optimizers' groups may not be restored yet, so the storage has to tell.
        description = self._restore.binder.descriptions.get(id(local.untyped_storage()))
        return description is not None and f"/{StorageRole.PARAMETER.value}/" in description[1]

    def describe(self, storage: UntypedStorage, tensor: Tensor) -> Hashable:
        """Return a small plain value from which `materialize` gets the storage."""
        layout, restore, key = self._capturer.layout, self._restore, id(storage)
        slots = self._served.slots
        if restore is not None:  # the heap is checking its work
            if key in restore.binder.descriptions:
                return restore.binder.descriptions[key]
            if (entry := slots.find(storage)) is not None:
                return entry.description
        elif layout is not None and (region := layout.by_storage.get(key)) is not None:
            return region.description
        elif key in self._scratch and self._capturer.active:
            return self._describe_scratch(storage, tensor)
        size_bytes, device_type = storage.nbytes(), "cpu" if tensor.is_cpu else storage.device.type
        if not size_bytes or device_type == "meta":
            return ("empty", size_bytes, device_type)
        # A gradient needs a slot, so that it can be attached to the restored storage.
        if size_bytes <= SMALL_BYTES and device_type == "cpu" and key not in self._served.gradients.storages:
            return ("bytes", host_memory(storage.data_ptr(), size_bytes).tobytes())
        if restore is not None or not self._capturer.active:
            entry = slots.find(storage)
            return ("slot", -1, size_bytes, device_type) if entry is None else entry.description
        return slots.reach(storage, tensor).description

    def _describe_scratch(self, storage: UntypedStorage, tensor: Tensor) -> Hashable:
        """Give each range that is still needed a slot of its own."""
        ranges = self._scratch[id(storage)]
        parts = self._scratch_parts.setdefault(id(storage), [storage[start:stop] for start, stop in ranges])
        slots = tuple(self._served.slots.reach(part, tensor).slot for part in parts)
        return (scratch_buffers.SCRATCH, storage.device.type, storage.nbytes(), tuple(ranges), slots)

    def assumed_arrays(self) -> tuple[Hashable, ...]:
        """After a capture: return the descriptions of NumPy's storages in which it might have overlooked a write."""
        return self._served.slots.assumed_arrays

    def is_assumed_constant(self, description: Any) -> bool:
        """During a restore: return whether the lost rank might have overlooked a write to the storage."""
        assert self._restore is not None
        row = self._restore.record.rows.get(description[1]) if description[0] == "slot" else None
        return row is not None and bool(row.flags & StorageFlag.ASSUMED)

    def materialize(self, description: Any, existing: UntypedStorage | None) -> UntypedStorage:
        """Return the storage for a description. Its contents may arrive later, in `receive`."""
        assert self._restore is not None
        return self._restore.materialize(description, existing)

    # ---- as a source ----------------------------------------------------------------------------

    def offer(self, action: ServeState, *, nccl_is_idle: bool = False) -> None:
        """Serve the state as it was right after the last update. Any thread; the script may be running."""
        self._source.offer(action, nccl_is_idle=nccl_is_idle)

    def withdraw(self) -> None:
        """Stop serving. Any thread."""
        self._source.withdraw()

    def export(self) -> tuple[TransferManifest, list[Buffer]]:
        """Return what `offer` would serve, for `receive_from`. The buffers may be the script's live memory."""
        return self._source.export()

    @contextlib.contextmanager
    def served_tensors(self) -> Iterator[ServedTensors | None]:
        """Yield what `offer` would serve, to be copied within the block. Any thread."""
        with self._served.lock, self._served.order.reading():
            yield self._served.served_tensors()

    # ---- for a mirror ---------------------------------------------------------------------------

    def exceeds_replica(self) -> bool:
        """Before a capture, return whether tensors that no replica holds have exceeded the last snapshot."""
        return self._capturer.compare()

    def set_mirrored(self, mirrored: bool) -> None:
        """Say whether the coming snapshots must hold what a mirror lacks."""
        self._capturer.mirrored = mirrored

    def mirror_obstacle(self) -> str | None:
        """After a capture, return "" or why a mirror cannot complete it. None if it was not taken for one."""
        division = None if self._capture is None else self._capture.division
        return None if division is None else division.obstacle

    def mirrored_optimizers(self) -> dict[str, Optimizer]:
        """Return the optimizers whose parameters and state a mirror must hold, by name."""
        return mirrored_optimizers(self._commit_points.alive())

    def mirrored_contents(self) -> dict[str, Tensor]:
        """After a capture, return the other storages that a mirror must hold, by fingerprint."""
        shared = set(() if self._capture is None else self._capture.shared)
        return {name: data for name, data in self._served.slots.contents().items() if name not in shared}

    def held_for_peers(self) -> list[str]:
        """Return the fingerprints of the served storages that other ranks' mirrors may lack. Any thread."""
        with self._served.lock:
            return self._served.slots.held_for_peers() if self.peers.is_alone else []

    # ---- as a replacement -----------------------------------------------------------------------

    def begin_restore(self, record: Sequence[bytes], optimizer: Optimizer, *, final: bool) -> None:
        """Call before `Heap.restore`. `final` is False for a waypoint, which no `receive` follows."""
        served_state = self._served
        self._restore = restore = TensorRestore(
            pages.decode(record), optimizer, served_state.slots, final=final
        )
        served_state.slots, self._capture = restore.slots, None
        self._capturer.resume(restore.record.facts)
        self._capturer.mirrored = MIRRORED in restore.record.header
        optimizers.continue_numbering(restore.record.facts["optimizers"])

    def _adopt_optimizers(self, restore: TensorRestore) -> dict[int, Optimizer]:
        states = {ordinal: state for (_, ordinal, position), state in restore.states.items() if not position}
        stepping = {restore.record.header["stepping"]: restore.optimizer}
        self._commit_points.adopt(restore.record.facts["optimizers"], states, stepping)
        return self._commit_points.alive()

    def _leave_waypoint(self) -> None:
        if self._restore is not None and not self._restore.final:
            self._adopt_optimizers(self._restore)
            self._restore = None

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
            connection = ReplicaConnection(session, source, sources, self._on_chunk)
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
        restore, served_state = self._restore, self._served
        assert restore is not None
        with torch.no_grad():
            self._missing = rebuild(restore, source, self._adopt_optimizers(restore), served_state.gradients)
        with served_state.lock:
            served_state.slots.settle()
            self._capturer.stepping = optimizers.updated_by(restore.optimizer)
            self._begin_update(restore.record.header["digests"], OptimizerValues(self._commit_points.alive()))
        self._received = True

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
        connection.on_chunk = self._on_chunk
        return connection

    def _copy(self, connection: PieceSource, key: str, *, confirm: bool) -> Copied:
        session, restore, served_state = self._session, self._restore, self._served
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
        if not self._received and (reason := advance_generators(copied.update.generators)):
            copied.inexact.append(reason)
        with served_state.lock:
            served_state.retention.volatile.update(copied.volatile)
            served_state.slots.settle()
            served_state.slots.hold()
            stepped = optimizers.updated_by(restore.optimizer)
            served_state.retain(copied.update, copied.layout, stepped, copied.missing)
        self._received = True
        return copied

    def missed_writes(self) -> list[str]:
        """Check the large constants in full, and name those that changed without the snapshots noticing."""
        with self._served.lock:
            return self._served.slots.missed_writes()

    def verify_recovery(self) -> str:
        """Return "" or why the last recovery was inexact. Every rank calls this at the next commit point."""
        served_state, unverified, self._unverified = self._served, self._unverified, None
        self._source.reach_commit_point()
        reasons = []
        layout, segment = self.layout, self._session.segment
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
        return "; ".join(filter(None, reasons))
