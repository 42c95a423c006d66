"""Feed a rank's mirror from the model-aware training loop."""

from __future__ import annotations

import hashlib
import json
import zlib
from collections.abc import Callable, Collection
from dataclasses import replace

from torch import Tensor
from torch.optim import Optimizer

from keepstep.core.types import Lineage
from keepstep.model_aware.collectives import ddp
from keepstep.model_aware.mirroring.values import RankValues, ValueTracker
from keepstep.model_aware.replicas.checker import ReplicaChecker
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.mirror.rebuild import Rebuilt
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.session.recovery.mirror_assignment import MirrorAssignment
from keepstep.worker.tensors import serialization, zero


class JobFacts:
    """DDP's bucket layouts, which affect rounding, and the replica sets."""

    def __init__(self, replicas: ReplicaChecker) -> None:
        self._replicas = replicas
        self._key: object = None
        self._packed = b""

    def pack(self) -> bytes:
        """Called at every step. A layout never changes once it is known."""
        layouts, sets = ddp.known_layouts(), self._replicas.encoded_sets
        if (key := (len(layouts), sets)) != self._key:
            self._key, self._packed = key, zlib.compress(json.dumps([layouts, sets.decode()]).encode())
        return self._packed

    def restore(self, packed: bytes, extras: bytes) -> None:
        """Adopt the facts that no survivor has supplied, and those in the `extras` of the rank's state record."""
        layouts, sets = json.loads(zlib.decompress(packed))
        ddp.restore_layouts(layouts)
        self._replicas.after_rebuild(extras, sets.encode())


def values_key(lineage: Lineage, at_barrier: RankValues | None = None) -> str:
    """Return the store key of a survivor's values: of any, or of one that had `at_barrier` before its update."""
    if at_barrier is None:
        return f"values/{lineage.digest}"
    digest = hashlib.blake2b(
        serialization.to_bytes([at_barrier.items, at_barrier.context]), digest_size=16
    ).hexdigest()
    return f"values/{lineage.digest}/{digest}"


class ModelAwareMirror:
    """Sends each step's state, update and values. Runs on the training thread.

    Attributes:
        active: Whether the current step is mirrored.
    """

    def __init__(self, session: ModelAwareSession, recorder: StateRecorder, replicas: ReplicaChecker) -> None:
        self.facts = JobFacts(replicas)
        self.replicas = replicas
        self._session = session
        self._recorder = recorder
        self._protected = session.protected
        self.values = ValueTracker(session.protected, recorder)
        self._weights = self._collect_weights()
        self._flushing = False
        self.assignment = MirrorAssignment(
            session, self.shard, cancelled=lambda: session.groups.aborted and not self._flushing
        )
        self._mirror = self.assignment.mirror
        self._begun: Lineage | None = None  # the lineage at which the values were captured
        self.active = False

    def _collect_weights(self) -> dict[str, Tensor]:
        """Return the parameters and registered tensors. Unlike buffers, they are never rebound."""
        protected = self._protected
        buffers = protected.buffers()
        return {
            name: tensor
            for name, tensor in protected.whole_tensors().items()
            if name not in buffers and name.partition("/")[0] not in protected.optimizers
        }

    def shard(self, buffers: Collection[str] | None = None) -> Shard:
        """Return the tensors to mirror: all but those in the state record and those that other ranks broadcast.

        Args:
            buffers: In a rebuild, the names of the buffers that the mirror holds.
        """
        protected = self._protected
        optimizers = {name: one for name, one in protected.optimizers.items() if not zero.is_zero(one)}
        current = protected.buffers()
        if buffers is None:
            buffers = current.keys() - set(self._recorder.recorded_buffers)
        copied = protected.copied_names() if protected.partitioned else ()
        tensors = {name: one for name, one in self._weights.items() if name not in copied}
        return Shard(optimizers, tensors | {name: one for name, one in current.items() if name in buffers})

    @property
    def has_full_snapshots(self) -> bool:
        return self.active and self._mirror.has_full_snapshots

    @property
    def inexact_reason(self) -> str | None:
        """Why the last update differed from the one that was logged, or None."""
        return (self._mirror.inexact_reason or None) if self.active else None

    # ---- steps ----------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Call whenever the state is that of a step's start, after the state record is written."""
        session = self._session
        if not session.machine.has_state or not (session.directory.has_mirrors or self.active):
            self.forget()
            return
        lineage = session.machine.lineage
        if lineage != self._begun:  # also without a mirror of its own: another rank may need the values
            if (values := self._capture(self.values.begin_step, lineage)) is None:
                return
            self._begun = lineage
            self._mirror.begin_step(lineage, values.to_bytes())
        self.active = bool(self.assignment.node)

    def end_step(self) -> None:
        """Send the result of the block that has ended since the last step began, if there is one."""
        if self._begun is not None and self._begun != self._session.machine.lineage:
            self.begin_step()

    def before_barrier(self, optimizer: Optimizer | None, *, final: bool) -> None:
        """Log the coming update and wait for the mirror. `optimizer` is None if there will be no update."""
        after = self._session.next_lineage
        if (
            self._begun is None
            or (values := self._capture(self.values.at_barrier, after, final=final)) is None
        ):
            return
        self.active = bool(self.assignment.node)
        for partitioned in self._protected.partitioned:
            zero.inner_optimizer(partitioned)  # also if it steps later, log the settings that it will use
        self._mirror.log_update(after, _updater(optimizer), values.to_bytes())

    def before_optimizer(self, optimizer: Optimizer) -> None:
        """Call before an update that follows the commit barrier without having entered it."""
        if self.active and not zero.is_zero(optimizer):
            self._mirror.before_optimizer(optimizer)

    def flush(self) -> None:
        """Wait until the mirror has everything that was sent, even during a recovery."""
        if self.active:
            self._flushing = True
            try:
                self._mirror.flush()
            finally:
                self._flushing = False

    def _capture(
        self, take: Callable[..., RankValues], lineage: Lineage, **options: bool
    ) -> RankValues | None:
        try:
            replica = self.replicas.source_data(lineage.step) if self.assignment.node else {}
            return replace(take(lineage, **options), job=self.facts.pack(), replica=replica)
        except serialization.UnpackableError as error:
            self.forget()
            reason = (
                f"{error.path} holds a {error.type_name}, which cannot be saved: convert it to plain data"
            )
            self._session.checks.unsupported(reason, lineage.step)
            return None

    # ---- recoveries -----------------------------------------------------------------------------

    def publish_values(self, store: AgentStore) -> None:
        """Offer what the last block did to the values, before a rendezvous. One rank writes each key."""
        machine, before, after = self._session.machine, self.values.before_update, self.values.at_start
        if before is None or after is None or not machine.has_state or self._begun != machine.lineage:
            return
        data = serialization.to_bytes([before.items, before.context, after.items])
        for key in (values_key(machine.lineage, before), values_key(machine.lineage)):
            if store.add(f"{key}/writers", 1) > 1:
                return
            store.set(key, data)

    def adopt(self, rebuilt: Rebuilt) -> None:
        """Continue with what the rebuilt rank's previous worker had learned."""
        self._mirror.adopt(rebuilt)

    def forget(self) -> None:
        """Call after the rank's state was received or rebuilt."""
        self._begun, self.active = None, False
        self.values.forget()


def _updater(optimizer: Optimizer | None) -> Optimizer | None:
    return zero.inner_optimizer(optimizer) if zero.is_zero(optimizer) else optimizer
