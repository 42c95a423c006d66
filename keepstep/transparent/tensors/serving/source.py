"""Serve a worker's tensors to replacements, from other threads, while its script keeps running.

A target confirms its copy with a note. If the script has meanwhile written a piece that was served live, the
source rejects the note and makes a new offer from what it still has.

One source defines a target's state. Other replicas only add bandwidth: the target checks what they send against that
source's fingerprints.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import Tensor

from keepstep import gpu_waits
from keepstep.core.types import Generation
from keepstep.core.worker import nccl_abort
from keepstep.core.worker.events import ServeState
from keepstep.core.worker.takeover import Restart
from keepstep.errors import ProtectionError
from keepstep.transparent.tensors.serving.served_state import ServedState, ServedTensors
from keepstep.transparent.tensors.storages import memory
from keepstep.worker.session.recovery import device_transfer
from keepstep.worker.session.recovery.state_server import start_state_server
from keepstep.worker.tensors import serialization
from keepstep.worker.transfer import StateServer, TensorSpec, TransferManifest
from keepstep.worker.transfer.pinned import Buffer
from keepstep.worker.transfer.staging import outgoing

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

MAX_SOURCES = 3  # that a target tries in turn
VERIFY = "verify"  # a note from a target, with the step count as its number
FINGERPRINTS = "fingerprints"  # a note with the offer's serial number


def preferred_sources(generation: Generation, sources: Sequence[int], target: int) -> list[int]:
    """Return the sources in the order in which `target` tries them."""
    turn = target % max(1, len(sources))
    # A donor has stopped right after its update only in a planned generation.
    return sorted(
        [*sources[turn:], *sources[:turn]],
        key=lambda worker: (worker in generation.donors) != generation.planned,
    )


def fingerprints_key(serial: int) -> str:
    return f"{FINGERPRINTS}/{serial}"


def state_key(session: Session, lineage: str) -> str:
    return f"{session.generation_number}/{lineage}"


def verification_key(step: int) -> str:
    return f"{VERIFY}/{step}"


class _Offered(NamedTuple):
    key: str
    serial: int
    tensors: ServedTensors
    manifest: TransferManifest
    buffers: list[Buffer]


def _manifest(
    pieces: Mapping[str, Tensor], values: Any, step: int, lineage: str
) -> tuple[TransferManifest, list[Buffer]]:
    specs = tuple(TensorSpec(name, "uint8", (data.numel(),), data.numel()) for name, data in pieces.items())
    manifest = TransferManifest(
        tensors=specs, values=serialization.to_bytes(values), step=step, lineage=lineage
    )
    return manifest, [outgoing(data, name) for name, data in pieces.items()]


class TensorSource:
    """One worker's offers."""

    def __init__(self, session: Session, served_state: ServedState) -> None:
        self.on_chunk: Callable[[int], None] = lambda count: None
        self._session = session
        self._served = served_state
        self._lock = served_state.lock
        self._server: StateServer | None = None
        self._offered: _Offered | None = None
        self._fingerprinted = 0  # the serial number of the last offer whose fingerprints were requested
        self._fingerprints: list[str] = []  # their keys outlast the offers, so that no target waits in vain
        self._serial = 0
        self._unguarded: set[str] = set()  # regions that a target has copied from live memory
        self._at_commit_point = False
        self._verification_asked = False
        self._verification: str | None = None

    def export(self) -> tuple[TransferManifest, list[Buffer]]:
        """Return what `offer` would serve."""
        with self._lock, self._served.order.reading():
            return self._export()[1:]

    def _export(
        self, *, with_overwritten: bool = False
    ) -> tuple[ServedTensors, TransferManifest, list[Buffer]]:
        served_tensors, machine = (
            self._served.served_tensors(with_overwritten=with_overwritten),
            self._session.machine,
        )
        if served_tensors is None:
            raise ProtectionError("asked to serve tensors before the first update")
        self._serial += 1
        values = {**served_tensors.values, "serial": self._serial, "node": self._session.identity.node}
        # The serial number is part of the identity, so a stream cannot continue with a later offer.
        return served_tensors, *_manifest(
            served_tensors.pieces, values, machine.step_count, str(self._serial)
        )

    def offer(self, action: ServeState, *, nccl_is_idle: bool = False) -> None:
        """Serve the state right after the last update, until `withdraw`.

        Args:
            nccl_is_idle: No NCCL operation runs or starts during this call. It then also sends GPU tensors to the
                targets that prefer this source, and waits for them to ask.
        """
        session, lineage = self._session, action.recovery_plan.lineage
        if lineage is None or session.store is None:
            raise ProtectionError("asked to serve state without a target")
        with gpu_waits.watched(), self._lock:
            if self._server is None:
                self._server = start_state_server(
                    session, on_note=self._on_note, on_chunk=lambda count: self.on_chunk(count)
                )
            self._offer(state_key(session, lineage.digest))
        if sends := nccl_is_idle and device_transfer.uses_nccl(session):
            device_transfer.announce(session)
        session.store.set(f"serve/{session.worker}", self._server.address)
        if sends:
            self._send_over_nccl(action.targets)

    def _send_over_nccl(self, targets: Sequence[int]) -> None:
        session = self._session
        with session.lock:
            generation, sources = session.machine.generation, session.machine.sources
        assert generation is not None
        for target in targets:
            if preferred_sources(generation, sources, target)[:1] != [session.worker]:
                continue
            device_transfer.await_request(session, target)
            with self._lock:
                offered = self._offered
            if offered is None:
                raise ProtectionError(f"the state was withdrawn before worker {target} had copied it")
            with self._served.order.reading():
                device_transfer.answer(
                    session, lambda: self.on_chunk(1), target, offered.manifest, offered.buffers
                )

    def _offer(self, key: str) -> None:
        assert self._server is not None
        self.withdraw()
        with gpu_waits.watched(), self._served.order.reading():
            # Only a target of a recovery compares its tensors with this worker's at the next commit point.
            served_tensors, manifest, buffers = self._export(with_overwritten=True)
        self._server.offer(key, manifest, buffers)
        self._offered = _Offered(key, self._serial, served_tensors, manifest, buffers)

    def withdraw(self) -> None:
        with self._lock:
            if self._offered is not None and self._server is not None:
                self._server.withdraw(self._offered.key)
            self._offered = None

    def close(self) -> None:
        """Stop listening. Do not hold the lock, which the server's threads may be waiting for."""
        with self._lock:
            self.close_step()
            server, self._server = self._server, None
        if server is not None:
            server.close()

    def _on_note(self, key: str, number: int | None) -> None:
        """Handle a target's note on a server thread. An OSError rejects it."""
        with self._lock:
            if key == VERIFY:
                if number != self._session.machine.step_count:
                    raise OSError("this source is at another step")
                self._verification_asked = True
                threading.Thread(target=self._offer_verification, name="keepstep-verify", daemon=True).start()
                return
            offered = self._offered
            if offered is None or key not in (offered.key, FINGERPRINTS) or number != offered.serial:
                raise OSError("the offer was withdrawn")
            if key == FINGERPRINTS:
                if self._fingerprinted != offered.serial:
                    self._fingerprinted = offered.serial
                    threading.Thread(
                        target=self._offer_fingerprints, args=(offered,), name="keepstep-verify", daemon=True
                    ).start()
                return
            served_tensors = offered.tensors
            with gpu_waits.watched(), self._served.order.reading():
                action = nccl_abort.after_copy(
                    is_offer_valid=served_tensors.is_valid(), damage_reason=served_tensors.why_damaged
                )
                if isinstance(action, Restart):
                    self._session.terminate(action.reason, status=action.exit_status)
            if isinstance(action, nccl_abort.OfferAgain):
                self._offer(key)
                raise OSError("the script wrote a tensor during the transfer")
            self._unguarded.update(served_tensors.values["samples"])

    def _offer_fingerprints(self, offered: _Offered) -> None:
        """Fingerprint the regions. This holds no lock meanwhile, because other targets' notes cannot wait as long."""
        pieces = offered.tensors.pieces
        names = [name for name in offered.tensors.values["regions"] if name in pieces]
        try:
            with gpu_waits.watched(), self._served.order.reading():
                found = dict(zip(names, memory.fingerprints([pieces[name] for name in names]), strict=True))
        except RuntimeError as error:  # the target then copies everything from here
            self._session.log(f"warning: cannot fingerprint the served tensors: {error}")
            found = {}
        with self._lock:
            if self._server is not None:
                self._fingerprints.append(key := fingerprints_key(offered.serial))
                self._server.offer(key, *_manifest({}, found, offered.manifest.step, FINGERPRINTS))

    # ---- verification ---------------------------------------------------------------------------

    def reach_commit_point(self) -> None:
        """Note that the script has stopped until the next update, so that targets can compare their tensors."""
        with self._lock:
            self._at_commit_point = True
            self._served.order.mark()
        self._offer_verification()

    def _offer_verification(self) -> None:
        served_state = self._served
        with self._lock:
            layout, step = served_state.retention.layout, self._session.machine.step_count
            due = self._at_commit_point and self._verification_asked and self._verification is None
            if not due or self._server is None:
                return
            pieces = {
                region.name: region.data
                for region in (layout.regions if layout else ())
                if region.name in self._unguarded and region.storage.nbytes() == region.data.numel()
            }
            with served_state.order.reading():
                values = {
                    "fingerprints": memory.fingerprints(list(pieces.values())),
                    "missed": served_state.slots.missed_writes(),
                }
                self._server.offer(verification_key(step), *_manifest(pieces, values, step, VERIFY))
            self._verification = verification_key(step)

    def close_step(self) -> None:
        """Withdraw everything, because an update follows."""
        self.withdraw()
        if self._verification is not None and self._server is not None:
            self._server.withdraw(self._verification)
        while self._fingerprints and self._server is not None:
            self._server.withdraw(self._fingerprints.pop())
        self._verification, self._unguarded = None, set()
        self._at_commit_point = self._verification_asked = False
