"""State transfer in a recovery: replicas offer their state at a step boundary, and a replacement receives it.

Parameters and optimizer state do not change between the boundary and the next update, so a source serves them
from another thread while it computes. A source with GPU state waits instead (`device_transfer`). Per-rank
state comes from the lost rank's state record.
"""

from __future__ import annotations

import dataclasses
import functools
import ssl
import time
from collections.abc import Sequence
from typing import Any, Protocol

import torch

from keepstep.core.worker.events import CopyCompleted, CopyStarted, ReceiveState, ServeState
from keepstep.errors import ProtectionError
from keepstep.model_aware.recovery.manifests import build_manifest
from keepstep.model_aware.replicas.checker import ReplicaChecker
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.gradients import fit_gradients, gradients_of
from keepstep.model_aware.state.recorder import StateRecorder, decode_record
from keepstep.wire.memory.shared_memory import Phase
from keepstep.wire.transport.tls import TlsFiles
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.recovery import device_transfer
from keepstep.worker.session.recovery.fetch import fetch_record
from keepstep.worker.session.recovery.recovery_steps import TransferResult, fail_if_wrong
from keepstep.worker.session.recovery.state_server import start_state_server
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.tensors import rng, serialization
from keepstep.worker.transfer import (
    Received,
    StateServer,
    TransferError,
    TransferManifest,
    fetch_manifest,
    receive,
)
from keepstep.worker.transfer.pinned import Buffer
from keepstep.worker.transfer.staging import ReceiveBuffers

MAX_SOURCES = 8  # enough for a majority and to fill the target's link


class SetPosition(Protocol):
    """Moves the training loop to the position that a state record names: `Loop.set_position`."""

    def __call__(
        self, step: int, cursor: dict[str, Any] | None, final_barriers: int, *, own: bool
    ) -> None: ...


class StateExchange:
    """Serves and receives state for one session."""

    def __init__(
        self, session: ModelAwareSession, recorder: StateRecorder, faults: Faults, set_position: SetPosition
    ) -> None:
        self._session = session
        self._faults = faults
        self._set_position = set_position
        self._recorder = recorder
        self.replicas = ReplicaChecker(session, recorder)
        self._targets: tuple[int, ...] = ()  # of the offer, until they are known to have their copies
        self._server: StateServer | None = None
        self._offered: str | None = None
        self.offers = False  # whether there is anything to withdraw
        self._tls = TlsFiles.from_environment()

    def offer(self, action: ServeState) -> None:
        """Let the targets in `action` copy this worker's state until the next update."""
        session = self._session
        lineage = action.recovery_plan.lineage
        if lineage is None or session.store is None:
            raise ProtectionError("asked to serve state without a target")
        with session.lock:
            sources = session.machine.sources[:MAX_SOURCES]
        if session.worker not in sources:
            return
        if self._server is None:
            self._server = start_state_server(session, on_chunk=self._faults.as_source)
        tensors = session.protected.tensors()
        waits = any(tensor.is_cuda for tensor in tensors.values())
        try:
            if waits:
                device_transfer.announce(session)
            # Targets connect and wait for the offer.
            session.store.set(f"serve/{session.worker}", self._server.address)
            checked = self.replicas.as_source(session.store, alone=len(sources) == 1)
        except ProtectionError as error:
            session.groups.abort(f"serving state: {error}")
            return
        manifest, buffers = build_manifest(
            session,
            tensors=self._tensors_to_offer(tensors, waits=waits),
            extra={
                "gradients": self._recorder.gradients.reused,
                "shardings": self._recorder.gradients.shardings(session.protected.parameters()),
                "replica": checked,
            },
            lineage=lineage.digest,
        )
        key = f"{session.generation_number}/{lineage.digest}"
        self.withdraw()
        self._server.offer(key, manifest, buffers)
        self._offered, self.offers, self._targets = key, True, action.targets
        if waits:
            self._serve_and_wait(manifest, buffers)

    def _serve_and_wait(self, manifest: TransferManifest, buffers: Sequence[Buffer]) -> None:
        """Serve GPU state and block. This costs no time: the step cannot end before the targets compute it
        too.
        """
        session = self._session
        phase = session.segment.phase
        session.segment.enter(Phase.WAITING)
        try:
            device_transfer.serve(
                session, lambda: self._faults.at("transfer_source"), self._targets, manifest, buffers
            )
        except (ProtectionError, TransferError, TimeoutError) as error:
            session.groups.abort(f"sending state: {error}")
        finally:
            assert self._server is not None and self._offered is not None
            self._server.withdraw(self._offered)
            session.segment.enter(phase)

    def _tensors_to_offer(self, held: dict[str, torch.Tensor], *, waits: bool) -> dict[str, torch.Tensor]:
        """Return the tensors to offer. Unless this worker `waits`, those that its next step may change are
        copied.
        """
        protected, recorder = self._session.protected, self._recorder
        tensors = {name: one for name, one in held.items() if name not in self.replicas.excluded}
        buffers = tensors.keys() & protected.buffers().keys()
        mutable = {name: tensors[name] for name in buffers if tensors[name].nbytes <= recorder.small_bytes}
        if recorder.gradients.reused:
            mutable |= gradients_of(protected.parameters())
        return tensors | {
            name: tensor if waits else tensor.to("cpu", copy=True) for name, tensor in mutable.items()
        }

    def withdraw(self) -> None:
        """Stop serving the state, which is about to change."""
        if self._offered is not None and self._server is not None:
            self._server.withdraw(self._offered)
            self._offered, self.offers, self._targets = None, False, ()

    def await_copies(self) -> None:
        """Wait until the targets have their copies or the store is aborted. Call before exiting or changing
        state.
        """
        session = self._session
        targets, self._targets = self._targets, ()
        try:
            for target in targets:
                assert session.store is not None
                session.store.get_within(f"copied/{target}", timeout_s(session, "offer"))
        except (ProtectionError, TimeoutError) as error:
            session.log(f"worker {target} did not confirm its copy: {error}")
            self.withdraw()  # the caller may now change the state

    def receive(self, action: ReceiveState) -> TransferResult:
        """Receive the state of the recovery plan's target step. Transfer and store errors propagate."""
        session = self._session
        lineage, store = action.recovery_plan.lineage, session.store
        if lineage is None or store is None:
            raise ProtectionError("asked to receive state without a target")
        started_s = time.monotonic()
        key = f"{session.generation_number}/{lineage.digest}"
        token = session.identity.token
        own = session.protected.tensors()  # overlaps with the sources building their manifests
        limit_s = timeout_s(session, "offer")
        sources = self.replicas.choose_sources(
            store,
            action.sources[:MAX_SOURCES],
            lineage.step,
            limit_s,
            lambda: self._fetch_extras(lineage.digest),
        )
        addresses = {worker: store.get_within(f"serve/{worker}", limit_s).decode() for worker in sources}
        if not addresses:
            raise ProtectionError("the recovery plan has no source")
        first = next(iter(addresses.values()))
        tls = None if self._tls is None else self._tls.client()
        manifest = fetch_manifest(first, token, key, limit_s, tls=tls, cancelled=session.copying)
        session.dispatch(CopyStarted())
        names = {spec.name for spec in manifest.tensors}
        shardings = serialization.from_bytes(manifest.values)["shardings"]
        gradients = fit_gradients(session.protected.parameters(), names, shardings)
        waiting = device_transfer.announced(session, sources)
        result = copy_in_place(
            session, self._faults, list(addresses.values()), key, manifest, tls, own, gradients, waiting
        )
        device_transfer.release_sources(session)
        self._load_rank_state(manifest, lineage.digest)
        fail_if_wrong(session, has_trained=False)
        session.dispatch(CopyCompleted())
        # Attribute a later failure to this step, not step 0.
        session.segment.step = session.machine.step_count
        store.set(f"copied/{session.worker}", b"1")
        return TransferResult(result.bytes, time.monotonic() - started_s, tuple(addresses), bit_exact=True)

    def _fetch_extras(self, lineage: str) -> bytes:
        assert self._session.rank is not None
        data = fetch_record(self._session, self._session.rank, lineage).data
        return b"" if data is None else decode_record(data)["annex"]

    def _load_rank_state(self, manifest: TransferManifest, lineage: str) -> None:
        """Load the non-tensor values and the state record, without which the recovery is wrong."""
        session = self._session
        shared = serialization.from_bytes(manifest.values)
        self._recorder.forget()
        for name in self.replicas.excluded - session.protected.others.keys():
            shared["values"]["others"].pop(name, None)  # registered on the source only
        load_shared_values(session, self._recorder, shared)
        rank = session.rank
        assert rank is not None
        answer = fetch_record(session, rank, lineage)
        if answer.data is None:
            session.inexact.mark_wrong(f"its per-rank state of step {manifest.step} is lost: {answer.detail}")
            return
        record = self._recorder.load(answer.data)
        self.replicas.after_copy(manifest.step, record["annex"], shared["replica"])
        self._set_position(manifest.step, record["cursor"], record["closed"], own=True)
        rng.restore(record["rng"])


def copy_in_place(
    session: ModelAwareSession,
    faults: Faults,
    sources: list[str],
    key: str,
    manifest: TransferManifest,
    tls: ssl.SSLContext | None,
    own: dict[str, torch.Tensor] | None = None,
    gradients: dict[str, torch.Tensor] | None = None,
    device_sources: Sequence[int] | None = None,
) -> Received:
    """Receive the tensors of `manifest` into this worker's own. Raises transfer errors and UsageError.

    `own` are the protected tensors, if already collected. `gradients` are the destinations of the manifest's
    gradients. `device_sources` are the workers that can send over NCCL in a recovery.
    """
    spec = {tensor.name: (tensor.dtype, tensor.shape) for tensor in manifest.tensors}
    gradients = gradients or {}
    state = {name: shape for name, shape in spec.items() if name not in gradients}
    tensors = session.protected.ensure(state, own) | gradients
    missing = [spec.name for spec in manifest.tensors if spec.name not in tensors]
    if missing:
        raise ProtectionError(f"this worker has no {missing[0]}: does the script build the same model?")
    landing = ReceiveBuffers(tensors[spec.name] for spec in manifest.tensors)
    filled: set[int] = set()
    on_chunk = functools.partial(faults.at, "transfer_target")
    if device_sources is not None:
        filled = device_transfer.fetch(session, on_chunk, device_sources, manifest, landing.views)
    result = receive(
        sources,
        session.identity.token,
        key,
        manifest,
        landing.views,
        timeout_s(session, "copy"),
        session.copying,
        tls=tls,
        on_chunk=on_chunk,
        skip=filled,
    )
    landing.commit()
    return dataclasses.replace(result, bytes=manifest.state_bytes)


def load_shared_values(session: ModelAwareSession, recorder: StateRecorder, shared: dict[str, Any]) -> None:
    """Load the non-tensor state from a source's manifest."""
    session.protected.load_values(shared["values"])
    session.protected.modes.restore(shared["modes"])
    recorder.gradients.reused = shared["gradients"]
