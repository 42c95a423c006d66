"""The rank's side of a drill: it offers a case when a drill asks for one, and never depends on the drill."""

from __future__ import annotations

import hashlib
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from keepstep.transparent.capture import ScriptState
from keepstep.transparent.drill import case, constants, mirror_copy, room
from keepstep.transparent.drill.recording import CollectiveRecorder
from keepstep.transparent.records import CommitRecord, RecordCodec, WarmupRoute
from keepstep.transparent.snapshot.images.nodes import SCOPES
from keepstep.transparent.tensors.rebuild import exceeds_replica, is_mirrored, left_to_peers
from keepstep.wire.shared_memory import Phase
from keepstep.worker.process import overhead
from keepstep.worker.session.session import Session
from keepstep.worker.session.state_server import start_state_server
from keepstep.worker.transfer import StateServer, TransferManifest
from keepstep.worker.transfer.pinned import Buffer

# A pause ends when the drill has copied nothing for this long. On a busy machine, the limit doubles each time.
FIRST_STALL_S, MAX_STALL_S = 2.0, 16.0
PAUSE_SHARE = 0.05  # the most time that training loses to copies that are too slow to complete
KEEP_OFFER_S = 120.0
MEMORY_SHARE = 0.5  # of the node's spare memory, for the results of collectives; the drill may be there too
_POLL_S = 0.05


def traits_of(rank: int, script: ScriptState) -> tuple[str, ...]:
    """Return the rank's role, a digest of what its setup has built, and one of its parameters' shapes.

    Call it after a capture. Values and sizes of data are left out, because they differ on every rank.
    A rank that has compiled code for a GPU adds its devices, whose indices are part of Inductor's cache keys.
    """
    role = "first" if rank == 0 else "first on its node" if os.environ.get("LOCAL_RANK") == "0" else "other"
    image, layout = script.heap.image(), script.tensors.layout
    built = {image.site}
    for node in image.table.values():
        built.add(node.name)
        if node.kind in SCOPES:  # which variables are set
            variables = zip(node.meta, node.children, strict=True)
            built.update(
                f"{node.name}/{name}"
                for name, child in variables
                if child is not None and not (type(child) is list and image.table[child[0]].kind == "marker")
            )
    parameters = {} if layout is None else layout.parameters
    shapes = (f"{name}/{tensor.dtype}/{tuple(tensor.shape)}" for name, tensor in parameters.items())
    counters = getattr(sys.modules.get("torch._dynamo.utils"), "counters", {})
    has_compiled = counters.get("stats", {}).get("unique_graphs")
    devices = {str(tensor.device) for tensor in parameters.values() if has_compiled and tensor.is_cuda}
    return role, _digest(sorted(built)), _digest(shapes), *sorted(devices)


def _digest(parts: Iterable[str]) -> str:
    return hashlib.blake2b("\n".join(parts).encode(errors="replace"), digest_size=6).hexdigest()


@dataclass(slots=True)
class _Recording:
    first: CommitRecord
    recorder: CollectiveRecorder
    generation: int
    adoptions: int


class DrillSource:
    """Serves drills. Use it on the training thread. No method raises."""

    def __init__(self, session: Session, script: ScriptState, rank: int) -> None:
        self._session, self._script, self._rank = session, script, rank
        self._server: StateServer | None = None
        self._record: CommitRecord | None = None
        self._recording: _Recording | None = None
        self._copied = threading.Event()
        self._complete = False
        self._progress_s = self._next_pause_s = 0.0
        self._stall_s = FIRST_STALL_S
        self._constants = constants.SharedConstants(session, rank)
        self._traits: tuple[str, ...] = ()
        self._withdraw_s: float | None = None

    def address(self) -> str:
        """Start listening, and return the address. It is empty if there are no drills."""
        session = self._session
        if self._server is None and session.link.welcome.drill_interval_s > 0:
            try:
                self._server = start_state_server(session, on_note=self._on_note, on_chunk=self._on_chunk)
            except OSError as error:
                session.log(f"cannot serve drills: {error}")
        return "" if self._server is None else self._server.address

    def traits(self) -> tuple[str, ...]:
        """Return what kind of rank this is, if it serves drills. Call it after a capture."""
        if self._server is not None and not self._traits:
            try:
                self._traits = traits_of(self._rank, self._script)
            except Exception:  # the capture has failed, which is reported elsewhere
                self._traits = (f"rank {self._rank}",)
        return self._traits

    def committed(self, record: CommitRecord | None) -> None:
        """Call when the commit barrier was passed. `record` is None if the commit point has none."""
        self._record = record
        if self._server is None:
            return
        try:
            if record is not None:
                self._constants.publish(record)
            if self._recording is not None:
                self._continue_recording(self._server, self._recording)
            elif self._withdraw_s is not None and time.monotonic() > max(
                self._withdraw_s, self._progress_s + MAX_STALL_S
            ):
                self._withdraw(self._server)
        except Exception:
            self._give_up()

    def updated(self, *, covered: bool) -> None:
        """Call right after an update. If a drill is waiting, pause while it copies the tensors.

        Args:
            covered: Whether the rank's mirror holds this commit point.
        """
        record, self._record = self._record, None
        server = self._server
        if server is None or record is None or self._recording is not None or not server.awaited(case.START):
            return
        if self._script.collectives.saves.any_retained:  # a drill cannot repeat a save
            return
        try:
            self._withdraw(server)
            server.withdraw(case.NEEDS)
            server.offer(case.NEEDS, *case.pack_needs(record.state.step))
            if time.monotonic() >= self._next_pause_s and self._serve_tensors(
                server, record, covered=covered
            ):
                recorder = CollectiveRecorder(int(MEMORY_SHARE * room.room_bytes()))
                adoptions = len(self._script.heap.adopted)
                self._recording = _Recording(record, recorder, self._session.generation_number, adoptions)
                self._script.collectives.tap = recorder
            else:
                self._offer_segments(server, case.pack_refusal(record.state.step, case.GAVE_UP))
        except Exception:
            self._give_up()

    def _export(
        self, record: CommitRecord, *, covered: bool
    ) -> tuple[TransferManifest, Sequence[Buffer]] | None:
        """Return the tensors from where a recovery would take them, or None if they are not there yet."""
        session, tensors = self._session, self._script.tensors
        needs_mirror = tensors.peers.is_alone or exceeds_replica(record.state.tensors)
        if not (needs_mirror and session.directory.mirror_node(self._rank)):
            own = tensors.peers.own
            private = None if own is None else self._constants.private(record, own["ranks"])
            return None if private is None else constants.without(tensors.export(), private)
        try:
            with tensors.served_tensors() as served:
                if served is None or not covered:
                    return None
                return mirror_copy.export(session, left_to_peers(record.state.tensors), served.pieces)
        except case.NoCaseError as error:
            return case.pack_refusal(session.machine.step_count, str(error))

    @overhead.DRILL
    def _serve_tensors(self, server: StateServer, record: CommitRecord, *, covered: bool) -> bool:
        session, generation = self._session, self._session.generation_number
        self._copied.clear()
        phase = session.segment.phase
        session.segment.enter(Phase.WAITING)
        try:
            if (offer := self._export(record, covered=covered)) is None:
                return False
            server.offer(case.START, *offer)
            began_s = self._progress_s = time.monotonic()
            while not self._copied.wait(_POLL_S):
                now_s = time.monotonic()
                if session.interrupted or session.generation_number != generation:
                    return False
                if now_s - began_s > case.MAX_PAUSE_S:
                    self._next_pause_s = now_s + case.MAX_PAUSE_S / PAUSE_SHARE
                    return False
                if now_s - self._progress_s > self._stall_s:
                    self._stall_s = min(2 * self._stall_s, MAX_STALL_S)
                    return False
            return self._complete
        finally:
            server.withdraw(case.START)
            session.segment.enter(phase)

    @overhead.DRILL
    def _continue_recording(self, server: StateServer, recording: _Recording) -> None:
        record, step = self._record, recording.first.state.step
        if record is None:
            refusal = "a step could not be captured"
        elif self._script.collectives.saves.any_retained:
            refusal = "the script began an asynchronous save"
        elif recording.generation != self._session.generation_number:
            refusal = "the job was interrupted"
        elif is_mirrored(record.state.tensors) != is_mirrored(recording.first.state.tensors):
            refusal = "the rank gained or lost its mirror"
        elif recording.adoptions != len(self._script.heap.adopted):
            refusal = case.ADOPTED_MEANWHILE
        elif not (refusal := recording.recorder.failure) and record.state.step < step + case.SEGMENT_COUNT:
            return
        self._recording = self._script.collectives.tap = None
        offer = (
            case.pack_refusal(step, refusal) if refusal or record is None else self._pack(recording, record)
        )
        self._offer_segments(server, offer)

    def _offer_segments(self, server: StateServer, offer: tuple[TransferManifest, list[memoryview]]) -> None:
        self._withdraw_s = time.monotonic() + KEEP_OFFER_S
        server.offer(case.SEGMENTS, *offer)

    def _pack(self, recording: _Recording, last: CommitRecord) -> tuple[TransferManifest, list[memoryview]]:
        identity, step = self._session.identity, recording.first.state.step
        # Only the first record is restored. Its route may hold hundreds of megabytes.
        records = (recording.first, CommitRecord(last.state, WarmupRoute()))
        encoded = [RecordCodec(identity.token, identity.job, self._rank).encode(record) for record in records]
        size_bytes = sum(len(chunk.data) for chunks in encoded for chunk in chunks)
        if why := room.shortage(size_bytes, "a copy of its snapshots", "its node"):
            return case.pack_refusal(step, why)
        joined = [bytearray().join(chunk.data for chunk in chunks) for chunks in encoded]
        return case.pack_segments(step, self._session.link.welcome, joined, recording.recorder.calls)

    def _withdraw(self, server: StateServer) -> None:
        self._withdraw_s = None
        server.withdraw(case.SEGMENTS)

    def _give_up(self) -> None:
        self._session.log(f"cannot serve a drill:\n{traceback.format_exc()}")
        self._recording = self._script.collectives.tap = None
        server, self._server = self._server, None
        if server is not None:  # closing waits for its connections
            threading.Thread(target=server.close, name="keepstep-drill-close", daemon=True).start()

    # ---- the server's threads -------------------------------------------------------------------

    def _on_chunk(self, count: int) -> None:
        self._progress_s = time.monotonic()

    def _on_note(self, key: str, held: int | None) -> None:
        if key == case.START:
            # Otherwise a drill that asks again at once could get the manifest of this offer, time after time.
            if (server := self._server) is not None:
                server.withdraw(case.START)
            self._complete = held is not None
            self._copied.set()
        else:
            self._withdraw_s = 0.0
