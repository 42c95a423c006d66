"""Rebuild a model-aware rank from its mirror: its tensors, its replicated values and its per-rank state."""

from __future__ import annotations

import time

from keepstep.core.replicas.comparison import list_names
from keepstep.core.types import Course, Lineage
from keepstep.core.worker.events import CopyCompleted, CopyStarted, RebuildState
from keepstep.errors import ProtectionError
from keepstep.model_aware.mirroring.rank_mirror import ModelAwareMirror, values_key
from keepstep.model_aware.mirroring.values import RankValues, predict
from keepstep.model_aware.recovery.state_sync import SetPosition
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.recorder import StateRecorder, is_incomplete
from keepstep.model_aware.state.variables import OTHER_VARIABLES
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.mirror.rebuild import extras, reachable
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.transport.client import MirrorReader
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.recovery.fetch import fetch_record
from keepstep.worker.session.recovery.mirror_lookup import MirrorLookup
from keepstep.worker.session.recovery.recovery_steps import TransferResult, fail_if_wrong
from keepstep.worker.tensors import rng, serialization

_CANNOT_GO_BACK = "values/cannot-go-back"  # set if some rank cannot return to the previous step
UNCERTAIN = (
    "a rank failed right after optimizer.step(), and no other rank could supply its {names}: the changes of that "
    "one step may be missing"
)


class ModelAwareRebuilder:
    """This worker's part in a recovery that may need mirrors."""

    def __init__(
        self,
        session: ModelAwareSession,
        mirror: ModelAwareMirror,
        recorder: StateRecorder,
        faults: Faults,
        set_position: SetPosition,
    ) -> None:
        self._session = session
        self._mirror = mirror
        self._recorder = recorder
        self._faults = faults
        self._set_position = set_position
        self._lookup = MirrorLookup(session, mirror.assignment, self._usable)

    def before_rendezvous(self, store: AgentStore) -> None:
        """Tell the replacements what they need to know before they vote."""
        session = self._session
        self._mirror.assignment.follow()
        if not session.directory.has_mirrors or not session.machine.has_state:
            return
        self._mirror.publish_values(store)
        if not self._lookup.earlier_steps():
            store.set(_CANNOT_GO_BACK, b"1")

    def before_vote(self) -> None:
        if self._session.machine.needs_mirror:
            self._mirror.flush()  # after a torn update
        self._lookup.before_vote()

    def after_vote(self) -> None:
        """Fail the recovery if this rank has deviated from its log, because a rebuilt rank has run the same code."""
        session, plan = self._session, self._session.machine.recovery_plan
        if plan is None:
            return
        if plan.courses[session.worker] is not Course.REBUILD:
            self._lookup.close()
        keeps, inexact_reason = plan.courses[session.worker] is Course.KEEP, self._mirror.inexact_reason
        if keeps and inexact_reason and Course.REBUILD in plan.courses.values():
            session.inexact.mark_wrong(inexact_reason)
            fail_if_wrong(session, has_trained=True)

    def rebuild(self, action: RebuildState) -> TransferResult:
        """Restore the rank at the plan's step. Raises ProtectionError and the errors of agents."""
        session, lineage = self._session, action.recovery_plan.lineage
        assert lineage is not None
        started_s = time.monotonic()
        self._mirror.flush()  # a live rank's mirror must not change while it is read
        values = self._values(self._lookup.reader_for(lineage), lineage)
        record = self._find_record(lineage, values)
        if not record:
            self._lookup.reject(lineage)
            raise ProtectionError(f"the per-rank state of step {lineage.step} is lost")
        session.dispatch(CopyStarted())
        self._recorder.forget()
        self._faults.at("transfer_target")
        session.protected.module_buffers.fit(values.buffers)
        rebuilt = self._lookup.rebuild(lineage, self._mirror.shard(values.buffers))
        self._lookup.close()
        self._mirror.values.restore(values)
        if self._lookup.is_own:
            self._mirror.adopt(rebuilt)
        if rebuilt.inexact:
            session.protected.inexact.mark(rebuilt.inexact, once=True)
        self._load_rank_state(lineage, values, record)
        fail_if_wrong(session, has_trained=False)
        session.dispatch(CopyCompleted())
        session.segment.step = session.machine.step_count
        seconds = time.monotonic() - started_s
        self._lookup.finish_reading()
        return TransferResult(
            rebuilt.read_bytes, seconds, (), True, mirror=rebuilt.node, replayed=rebuilt.updates
        )

    def _usable(self, reader: MirrorReader) -> list[Lineage]:
        """Return the lineages for which the mirror has the tensors, and the values and the record can be found.

        Values or a record that may lack the end of the last block are only accepted if the ranks cannot repeat the step instead.
        """
        session, usable = self._session, list[Lineage]()
        assert session.store is not None
        for lineage in sorted(reachable(reader), key=lambda one: one.step):
            if (found := self._find_values(reader, lineage)) is None:
                continue
            values, uncertain = found
            if not (record := self._find_record(lineage, values)):
                continue
            certain = not uncertain and not is_incomplete(record)
            has_earlier = any(one.step == lineage.step - 1 for one in usable)
            if certain or not has_earlier or session.store.check([_CANNOT_GO_BACK]):
                usable.append(lineage)
        return usable

    def _values(self, reader: MirrorReader, lineage: Lineage) -> RankValues:
        found = self._find_values(reader, lineage)
        if found is None:
            self._lookup.reject(lineage)
            raise ProtectionError(f"no rank has the registered values of step {lineage.step}")
        values, uncertain = found
        reason = UNCERTAIN.format(names=list_names(uncertain))
        # A variable such as a running loss must not fail a recovery.
        if set(uncertain) - {OTHER_VARIABLES}:
            self._session.inexact.mark_wrong(reason)
        elif uncertain:
            self._session.inexact.mark(reason, once=True)
        return values

    def _find_values(self, reader: MirrorReader, lineage: Lineage) -> tuple[RankValues, list[str]] | None:
        """Return the values at `lineage` and the names of those that may be wrong, or None."""
        at_start, at_barrier = extras(reader, lineage, CODEC)
        if at_start is not None:
            return RankValues.from_bytes(at_start), []
        if not at_barrier:
            return None
        own, store = RankValues.from_bytes(at_barrier), self._session.store
        if own.final:
            return own, []
        assert store is not None
        for key in (values_key(lineage, own), values_key(lineage)):
            if store.check([key]):
                before, context, after = serialization.from_bytes(store.get(key))
                return predict(own, RankValues(before, context=context), RankValues(after))
        return None

    def _find_record(self, lineage: Lineage, values: RankValues) -> bytes:
        """Return the rank's state record, or no bytes. Its backups may have a later one than the barrier's."""
        session, rank = self._session, self._session.rank
        assert rank is not None
        mirrored = values.record if self._lookup.is_own else b""
        if mirrored and values.at_start:
            return mirrored
        return fetch_record(session, rank, lineage.digest).data or mirrored

    def _load_rank_state(self, lineage: Lineage, values: RankValues, data: bytes) -> None:
        record = self._recorder.load(data)
        self._mirror.facts.restore(values.job, record["annex"])
        if not self._lookup.is_own:
            self._mirror.replicas.after_copy(lineage.step, record["annex"], values.replica)
        self._set_position(lineage.step, record["cursor"], record["closed"], own=True)
        rng.restore(record["rng"])
