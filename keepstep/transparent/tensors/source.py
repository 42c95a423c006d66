"""Serve a worker's tensors to replacements, from other threads, while its script keeps running.

A target confirms its copy with a note. If the script has meanwhile written a piece that was served live, the
source rejects the note and makes a new offer from what it still has.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from keepstep.core.worker.events import ServeState
from keepstep.errors import ProtectionError
from keepstep.transparent.tensors import memory
from keepstep.transparent.tensors.served_state import ServedState, ServedTensors
from keepstep.worker.session.state_server import start_state_server
from keepstep.worker.tensors import serialization
from keepstep.worker.transfer import StateServer, TensorSpec, TransferManifest
from keepstep.worker.transfer.pinned import Buffer
from keepstep.worker.transfer.staging import outgoing

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

MAX_SOURCES = 3  # that a target tries in turn
VERIFY, DIFFERED = "verify", "differed"  # notes from a target, with the step count as their number


def state_key(session: Session, lineage: str) -> str:
    return f"{session.generation_number}/{lineage}"


def verification_key(step: int) -> str:
    return f"{VERIFY}/{step}"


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
        self._offered: tuple[str, ServedTensors] | None = None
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
        values = {**served_tensors.values, "serial": self._serial}
        # The serial number is part of the identity, so a stream cannot continue with a later offer.
        return served_tensors, *_manifest(
            served_tensors.pieces, values, machine.step_count, str(self._serial)
        )

    def offer(self, action: ServeState) -> None:
        """Serve the state right after the last update, until `withdraw`."""
        session, lineage = self._session, action.recovery_plan.lineage
        if lineage is None or session.store is None:
            raise ProtectionError("asked to serve state without a target")
        with self._lock:
            if self._server is None:
                self._server = start_state_server(
                    session, on_note=self._on_note, on_chunk=lambda count: self.on_chunk(count)
                )
            self._offer(state_key(session, lineage.digest))
        session.store.set(f"serve/{session.worker}", self._server.address)

    def _offer(self, key: str) -> None:
        assert self._server is not None
        self.withdraw()
        with self._served.order.reading():
            # Only a target of a recovery compares its tensors with this worker's at the next commit point.
            served_tensors, manifest, buffers = self._export(with_overwritten=True)
        self._server.offer(key, manifest, buffers)
        self._offered = (key, served_tensors)

    def withdraw(self) -> None:
        with self._lock:
            if self._offered is not None and self._server is not None:
                self._server.withdraw(self._offered[0])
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
            if key in (VERIFY, DIFFERED):
                if number != self._session.machine.step_count:
                    raise OSError("this source is at another step")
                if key == DIFFERED:
                    self._served.retention.distrust()
                    return
                self._verification_asked = True
                threading.Thread(target=self._offer_verification, name="keepstep-verify", daemon=True).start()
                return
            if self._offered is None or self._offered[0] != key or number != self._serial:
                raise OSError("the offer was withdrawn")
            served_tensors = self._offered[1]
            with self._served.order.reading():
                valid = served_tensors.is_valid()
            if not valid:
                self._offer(key)
                raise OSError("the script wrote a tensor during the transfer")
            self._unguarded.update(served_tensors.values["samples"])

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
        self._verification, self._unguarded = None, set()
        self._at_commit_point = self._verification_asked = False
