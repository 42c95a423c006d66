"""The target side of a migration: copy the source's state while it keeps training, then take over its rank.

The target is built as that rank, and waits at the commit barrier of a local warm-up step. At the switch it
receives the reduced gradients of the step whose state it holds. The script's own code applies them, and the
result is verified against the source's checksums. The target then joins the planned generation with valid
state. After any error it joins without state and receives a full transfer.
"""

from __future__ import annotations

import time
from typing import Any

import torch.distributed as dist

from keepstep import clock
from keepstep.core.actions import Prepare
from keepstep.core.causes import RecoveryFault
from keepstep.core.events import MigrationTargetReady, StateReceived
from keepstep.core.timeouts import Workload
from keepstep.core.types import Lineage
from keepstep.core.worker.events import CopyStarted, StateAdopted
from keepstep.errors import KeepstepError, ProtectionError, WireError
from keepstep.model_aware.recovery.manifests import state_checksums
from keepstep.model_aware.recovery.migration_source import MigrationKeys
from keepstep.model_aware.recovery.state_sync import SetPosition, copy_in_place, load_shared_values
from keepstep.model_aware.replicas.checker import ReplicaChecker
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.gradients import fit_gradients
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.model_aware.step import Step
from keepstep.wire.chunks import digests_of
from keepstep.wire.memory.shared_memory import Phase
from keepstep.wire.transport.tls import TlsFiles
from keepstep.worker.process import priority
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.recovery.fetch import fetch_record
from keepstep.worker.session.recovery.recovery_steps import exit_unrestored, fail_if_wrong
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.tensors import rng, serialization
from keepstep.worker.transfer import (
    Received,
    TransferError,
    TransferManifest,
    fetch_manifest,
    notify_source,
    receive,
)
from keepstep.worker.transfer.staging import ReceiveBuffers

POLL_S = 0.1  # how often a waiting target checks whether a generation includes it
LONG_COPY_S = 1.0  # a copy that fails after this long would not be saved by the source's short wait
MAX_FAILED_COPIES = 2


class RankAssignedError(Exception):
    """An announced generation includes this worker, which must stop following the source and join it."""


class MigrationChangedError(Exception):
    """The controller sent a new `Prepare`, which invalidates the state copied so far."""


class ModelAwareMigrationTarget:
    """Follows one source until the switch. Runs entirely on the training thread."""

    def __init__(
        self,
        session: ModelAwareSession,
        recorder: StateRecorder,
        replicas: ReplicaChecker,
        faults: Faults,
        set_position: SetPosition,
    ) -> None:
        self._session = session
        self._recorder = recorder
        self._replicas = replicas
        self._faults = faults
        self._set_position = set_position
        self._prepare: Prepare | None = None  # the migration in progress
        self._held: int | None = None  # the step whose state is in this worker's tensors
        self._seen = -1  # the newest step that the source has offered
        self._failed_copies = 0
        self._skipped = False  # no further pre-copy is tried from this source
        self._reported_fits: bool | None = None  # whether the last copy finished in time, as last reported
        self._address = ""
        self._bytes, self._seconds = 0, 0.0
        self._switch: dict[str, Any] | None = None  # the values sent with the gradients
        self._received = Received(bytes=0, seconds=0.0, sources=(), replanned=0)
        self._source = -1
        self._adopted: dict[str, Any] | None = None
        tls = TlsFiles.from_environment()
        self._tls = None if tls is None else tls.client()

    @property
    def due(self) -> bool:
        """Whether this worker has a migration to perform and is built as the migrating rank."""
        session = self._session
        wanted = session.prepare is not None and session.announced is None
        return wanted and session.prepare.rank == dist.get_rank()  # type: ignore[union-attr]

    def follow(self, step: Step) -> bool:
        """Follow the source from the commit barrier until the switch.

        Returns True if the source's gradients are in place and must be applied, or False to unwind the step.
        """
        session = self._session
        session.segment.enter(Phase.WAITING)
        priority.deprioritize()
        try:
            while self.due:
                self._prepare = prepare = session.prepare
                assert prepare is not None
                self._address, self._source = prepare.address, prepare.source
                self._reported_fits, self._held, self._failed_copies, self._seen = None, None, 0, -1
                self._skipped = False
                try:
                    return self._follow(step)
                except MigrationChangedError:
                    continue
            return False  # the migration is now for another rank: change rank first
        except RankAssignedError:
            return False
        finally:
            priority.restore_priority()
            with session.lock:
                if session.prepare is self._prepare:
                    session.prepare = None

    def _follow(self, step: Step) -> bool:
        session = self._session
        assert session.prepare is not None
        keys = MigrationKeys(session.worker)
        while True:
            self._check_interrupted()
            if self._failed_copies < MAX_FAILED_COPIES:
                self._copy(keys.state)
                if self._held is None and self._failed_copies < MAX_FAILED_COPIES:
                    continue
            self._report_ready()
            if not self._wait_for_plan():
                continue
            too_large = self._failed_copies >= MAX_FAILED_COPIES
            if not self._notify_source(keys.state, None if too_large else self._held):
                continue
            switch = self._await_switch(keys)
            if switch is not None:
                return self._take_gradients(keys.switch, switch, step)

    # ---- copies ---------------------------------------------------------------------------------

    def _copy(self, key: str) -> None:
        """Try once to copy the state of one step. Sets `_held` if the copy finishes before the step ends."""
        session = self._session
        manifest = self._manifest(key, POLL_S, self._seen)
        if manifest is None:
            return
        # The first offer may be for a step that is nearly over. Later offers arrive as their step begins.
        fresh, self._seen, self._held = self._seen >= 0, manifest.step, None
        content = serialization.from_bytes(manifest.values)
        if reason := content["unrestorable"]:
            assert self._prepare is not None
            exit_unrestored(session, self._prepare.rank, reason, RecoveryFault.HIDDEN_STATE)
        session.segment.workload = Workload(**content["workload"])
        if content["skip"]:
            self._skip(content["skip"])
            return
        session.dispatch(CopyStarted())
        began_s = clock.running_s()
        try:
            result = copy_in_place(session, self._faults, [self._address], key, manifest, self._tls)
        except TransferError as error:
            self._check_interrupted()
            self._failed_copies += fresh
            if fresh and clock.running_s() - began_s > LONG_COPY_S:
                self._skip(f"it did not finish within one step ({error})")
            elif self._failed_copies >= MAX_FAILED_COPIES:
                session.log(f"a step is too short to copy the state: {error}")
            return
        self._failed_copies, self._held = 0, manifest.step
        self._bytes, self._seconds = result.bytes, clock.running_s() - began_s

    def _skip(self, reason: str) -> None:
        self._skipped, self._failed_copies = True, MAX_FAILED_COPIES
        self._session.log(f"skipping the pre-copy: {reason}")

    def _report_ready(self) -> None:
        """Report readiness. Report again if the copy for the switch has a different outcome than the first."""
        session, fits = self._session, self._held is not None
        if self._reported_fits is fits or session.prepare is None:
            return
        self._reported_fits = fits
        session.link.send(
            MigrationTargetReady(
                worker=session.worker,
                rank=session.prepare.rank,
                bytes=self._bytes,
                seconds=self._seconds,
                fits=fits,
            )
        )

    def _wait_for_plan(self) -> bool:
        """Wait for the planned generation. Return False if it has only just arrived, so the copy is stale."""
        session = self._session
        known = session.plan is not None
        with session.lock:
            while session.plan is None and session.announced is None and session.prepare is self._prepare:
                session.lock.wait(1.0)
        self._check_interrupted()
        if not known and not self._skipped:
            self._held, self._failed_copies = None, 0  # from now on the source waits briefly for a copy
        return known

    # ---- the switch -----------------------------------------------------------------------------

    def _await_switch(self, keys: MigrationKeys) -> TransferManifest | None:
        """Return the manifest of the switch, or None if the source starts another step instead."""
        while True:
            self._check_interrupted()
            switch = self._manifest(keys.switch, POLL_S)
            if switch is not None:
                return switch
            copies = self._failed_copies < MAX_FAILED_COPIES
            if copies and self._manifest(keys.state, 0.02, self._seen) is not None:
                return None

    def _take_gradients(self, key: str, switch: TransferManifest, step: Step) -> bool:
        """Receive the gradients at the switch. Return False if this worker must join without state."""
        session = self._session
        session.announced = session.announced or session.plan
        if switch.step != self._held:
            return False
        content = serialization.from_bytes(switch.values)
        try:
            names = {spec.name for spec in switch.tensors}
            gradients = fit_gradients(session.protected.parameters(), names, content["shardings"])
            landing = ReceiveBuffers(gradients[spec.name] for spec in switch.tensors)
            token = session.identity.token
            self._received = receive(
                [self._address],
                token,
                key,
                switch,
                landing.views,
                timeout_s(session, "copy"),
                session.copying,
                tls=self._tls,
            )
            landing.commit()
            # This worker's forward pass was only a warm-up. The buffers that the source's forward pass
            # changed arrive with the gradients.
            self._recorder.load_buffers(content)
        except (TransferError, WireError, ValueError, KeyError, RuntimeError) as error:
            session.log(f"could not receive the gradients of step {switch.step}: {error}")
            session.dispatch(CopyStarted())  # the copied state is now one step old
            return False
        load_shared_values(session, self._recorder, content)
        step.number = switch.step
        self._switch = content
        return True

    # ---- after the update -----------------------------------------------------------------------

    def verify_update(self) -> None:
        """Adopt the state that the script's update produced, if it matches the source's checksums."""
        content, self._switch = self._switch, None
        if content is None:
            return
        session = self._session
        try:
            expected, record = self._fetch_checksums()
        except RankAssignedError:
            expected, record = None, b""
        own = state_checksums(session)
        if expected is None or expected != own:
            differing = [] if expected is None else [name for name in own if expected.get(name) != own[name]]
            found = (
                f"{', '.join(differing[:3]) or 'the set of tensors'} differ"
                if expected
                else "no checksums received"
            )
            session.log(f"could not verify the last step's update ({found}); requesting the full state")
            return
        after = content["lineage"]
        content["record"] = self._download(after["digest"]) if digests_of(record) else record
        if not content["record"]:
            return
        lineage = Lineage(after["digest"], after["step"], tuple(after["tail"]))
        session.dispatch(StateAdopted(step=after["step"], lineage=lineage))
        self._adopted = content

    def _download(self, lineage: str) -> bytes | None:
        """Fetch a state record too large to be sent with the checksums. None forces a full transfer."""
        assert self._prepare is not None
        try:
            return fetch_record(self._session, self._prepare.rank, lineage).data
        except (OSError, KeepstepError) as error:
            self._session.log(f"could not fetch the source's per-rank state: {error}")
            return None

    def _fetch_checksums(self) -> tuple[dict[str, int] | None, bytes]:
        """Return the source's checksums and state record, both taken after the update."""
        until_s = clock.running_s() + timeout_s(self._session, "proof")
        while clock.running_s() < until_s:
            manifest = self._manifest(MigrationKeys(self._session.worker).checksums, POLL_S)
            if manifest is not None:
                content = serialization.from_bytes(manifest.values)
                return content["sums"], content["record"]
            if self._session.announced is not self._session.plan:
                raise RankAssignedError
        return None, b""

    def restore_rank_state(self) -> None:
        """Restore the source's per-rank state, once this worker runs the rank."""
        content, self._adopted = self._adopted, None
        session = self._session
        if content is None or not session.machine.has_state:
            return
        record = self._recorder.load(content["record"])
        self._replicas.after_migration(record["annex"])
        fail_if_wrong(session, has_trained=False)  # a forced switch may not have waited for a copy
        self._set_position(session.machine.step_count, record["cursor"], record["closed"], own=True)
        rng.restore(record["rng"])
        session.segment.step = session.machine.step_count
        session.link.send(
            StateReceived(
                worker=session.worker,
                generation=session.generation_number,
                transfer_s=self._received.seconds,
                bytes=self._received.bytes,
                sources=(self._source,),
                bit_exact=True,
            )
        )

    # ---- helpers --------------------------------------------------------------------------------

    def _check_interrupted(self) -> None:
        if self._session.announced is not None:
            raise RankAssignedError
        if self._session.prepare is not self._prepare:
            raise MigrationChangedError

    def _manifest(self, key: str, wait_s: float, after: int = -1) -> TransferManifest | None:
        """Wait up to `wait_s` for the source to offer a step later than `after`. Return None if it does not."""
        token = self._session.identity.token
        try:
            return fetch_manifest(self._address, token, key, wait_s, after=after, tls=self._tls)
        except TransferError:
            time.sleep(0.005)  # a dead source fails at once; a new generation will follow
            return None

    def _notify_source(self, key: str, held: int | None) -> bool:
        try:
            notify_source(self._address, self._session.identity.token, key, held, tls=self._tls)
        except (TransferError, KeepstepError, ProtectionError):
            return False
        return True
