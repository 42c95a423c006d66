"""The rank's side of a drill: it offers a case when a drill asks for one, and never depends on the drill."""

from __future__ import annotations

import hashlib
import mmap
import os
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from keepstep.clock import running_s
from keepstep.core import drill_budget
from keepstep.core.drill_budget import DrillPlan, DrillScope, mebibytes
from keepstep.core.events import DrillStallCharged
from keepstep.core.long_segments import SegmentHistory, are_alike, least_duration_s
from keepstep.core.repeated_step import StepValues
from keepstep.transparent import step_values
from keepstep.transparent.capture import ScriptState
from keepstep.transparent.drill import case, constants, mirror_copy, room, verdict
from keepstep.transparent.drill.prediction import SEGMENT_COUNT, RecentSteps, ResultSampler
from keepstep.transparent.drill.recording import CollectiveRecorder, DrilledCollective
from keepstep.transparent.drill.segment_timer import SegmentTimer
from keepstep.transparent.drill.stall import StallClock, StallLimitError
from keepstep.transparent.process.collector import collect_before_comparison
from keepstep.transparent.records import CommitRecord, RecordCodec, WarmupRoute
from keepstep.transparent.sandbox.network.answers import answer_log, with_folders
from keepstep.transparent.sandbox.network.exchanges import MAX_ANSWER_BYTES
from keepstep.transparent.snapshot.images.fields import variables_of
from keepstep.transparent.snapshot.images.nodes import SCOPES
from keepstep.transparent.tensors.restoring.rebuild import exceeds_replica, is_mirrored, left_to_peers
from keepstep.wire.chunks import Chunk
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.mirror.transport.client import MirrorError
from keepstep.worker.session.recovery.state_server import start_state_server
from keepstep.worker.session.session import Session
from keepstep.worker.transfer import StateServer, TransferManifest

# A pause ends when the drill has copied nothing for this long. On a busy machine, the limit doubles each time.
FIRST_PATIENCE_S, MAX_PATIENCE_S = 2.0, 16.0
# Work that has twice exceeded its prediction is left out for this long. Once may be an evaluation.
OVERRUN_PAUSE_S = 86_400.0
KEEP_OFFER_S = 120.0
MEMORY_SHARE = 0.5  # of the node's spare memory, for the results of collectives; the drill may be there too
GRAPHED = "its steps use a CUDA graph, whose collectives cannot be recorded"
_POLL_S = 0.05
_MIN_REPORTED_S = 0.1  # each report is a note in the ledger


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
            built.update(
                f"{node.name}/{name}"
                for name, child in variables_of(node).items()
                if child is not None and not (type(child) is list and image.table[child[0]].kind == "marker")
            )
    parameters = {} if layout is None else layout.parameters
    shapes = (f"{name}/{tensor.dtype}/{tuple(tensor.shape)}" for name, tensor in parameters.items())
    has_compiled = verdict.has_compiled()
    devices = {str(tensor.device) for tensor in parameters.values() if has_compiled and tensor.is_cuda}
    return role, _digest(sorted(built)), _digest(shapes), *sorted(devices)


def _digest(parts: Iterable[str]) -> str:
    return hashlib.blake2b("\n".join(parts).encode(errors="replace"), digest_size=6).hexdigest()


def _joined(chunks: Sequence[Chunk]) -> memoryview:
    """Concatenate the chunks one by one. A single call would keep the GIL from the training thread."""
    memory = mmap.mmap(-1, sum(len(chunk.data) for chunk in chunks), mmap.MAP_PRIVATE)
    for chunk in chunks:
        memory.write(chunk.data)
    return memoryview(memory)


@dataclass(slots=True, kw_only=True)
class _Drill:
    """A drill that has announced itself. It may ask for a case several times.

    Attributes:
        usable_bytes: The host memory to which its process can grow.
        fixed_plan: Its plan, if that needs no tensors and so no prediction.
        segment_kind: The kind of long segment that it is to repeat, if any.
        distinct_bytes: The estimate of a `ResultSampler`, if one has run.
        recording_limit_bytes: The memory that its latest plan has left for a recording.
        counted_s: The part of its stall that the worker's total includes.
    """

    usable_bytes: int
    fixed_plan: DrillPlan | None
    segment_kind: int | None = None
    clock: StallClock = field(default_factory=StallClock)
    distinct_bytes: int | None = None
    recording_limit_bytes: int = 0
    counted_s: float = 0.0


@dataclass(slots=True, kw_only=True)
class _TappedSteps:
    """The steps after `first`, whose collectives are sampled or recorded.

    Attributes:
        last_step: The commit point at which they end.
        awaited_kind: The kind of long segment for which the recording goes on, until it has one.
        segment_kinds: Those of the long segments so far.
        values: The batches and losses of each segment so far.
        answers: The answers to their HTTP requests.
    """

    drill: _Drill
    first: CommitRecord
    tap: ResultSampler | CollectiveRecorder
    generation: int
    adoptions: int
    last_step: int
    awaited_kind: int | None = None
    segment_kinds: set[int] = field(default_factory=set)
    values: list[StepValues] = field(default_factory=list)
    answers: bytearray = field(default_factory=bytearray)

    def is_compared_at(self, step: int) -> bool:
        """Return whether the drill will compare its own snapshot with that of commit point `step`."""
        return (
            isinstance(self.tap, CollectiveRecorder) and self.awaited_kind is None and step == self.last_step
        )


class DrillSource:
    """Serves drills. Use it on the training thread. No method raises."""

    def __init__(self, session: Session, script: ScriptState, rank: int) -> None:
        self._session, self._script, self._rank = session, script, rank
        self._server: StateServer | None = None
        self._record: CommitRecord | None = None
        self._drill: _Drill | None = None  # the server's threads replace it
        self._tapped: _TappedSteps | None = None
        self._packer: threading.Thread | None = None
        self._recent_steps = RecentSteps()
        self.timer = SegmentTimer(session)
        self._history = SegmentHistory()
        self._stall_before_segment_s = 0.0
        self._misses = 0  # recordings that have ended without their long segment
        self._copied = threading.Event()
        self._complete = False
        self._is_start_offered = False
        self._holds_copies = False  # whether an offer may still keep memory
        self._progress_s = 0.0
        self._patience_s = FIRST_PATIENCE_S
        self._overrun: DrillPlan | None = None  # to which a drill has fallen back
        self._overrun_until_s = 0.0
        self._total_stall_s = 0.0
        self._charged_s = 0.0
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

    def resume(self, record: CommitRecord) -> None:
        """Continue the segment history of the worker that has stored `record`."""
        self._history = SegmentHistory.decode(record.segment_history)

    def with_history(self, record: CommitRecord) -> CommitRecord:
        """Return `record` with what `resume` needs."""
        return replace(record, segment_history=self._history.encode())

    def begin_segment(self) -> None:
        """Call when the script gets control, after Keepstep's own pauses."""
        if self._tapped is not None:
            self._stall_before_segment_s = self._tapped.drill.clock.spent_s
        self.timer.begin()

    def end_segment(self) -> None:
        """Call at a commit point, before its capture."""
        tapped = self._tapped
        step = self._session.machine.step_count
        if self._script.collectives.saves.any_retained:  # a drill cannot repeat a save
            self.timer.is_typical = False
        stalled_s = 0.0 if tapped is None else tapped.drill.clock.spent_s - self._stall_before_segment_s
        segment = self.timer.end(step, stalled_s)
        kind = None if segment is None else self._history.add(segment)
        if tapped is not None and kind is not None and self._history.is_evidence(kind):
            tapped.segment_kinds.add(kind)
            if tapped.awaited_kind is not None and are_alike(kind, tapped.awaited_kind):
                tapped.awaited_kind = None
                tapped.last_step = step + SEGMENT_COUNT - 1
        if tapped is not None and tapped.is_compared_at(step):
            with tapped.drill.clock.running():
                collect_before_comparison()

    def committed(self, record: CommitRecord | None) -> None:
        """Call when the commit barrier was passed. `record` is None if the commit point has none."""
        self._record = record
        traffic = self._script.collectives.issuer.take_traffic()
        self._recent_steps.end_step(traffic)
        if self._server is None:
            return
        try:
            if (report := self._history.take_report(self._session.worker)) is not None:
                self._session.link.send(report)
            if record is not None:
                self._constants.publish(record)
            self._yield_memory(self._server, 0 if record is None else record.state.step)
            if (tapped := self._tapped) is not None:
                if traffic.graphed_calls and isinstance(tapped.tap, CollectiveRecorder):  # as in a validation
                    tapped.tap.abandon(GRAPHED)
                with tapped.drill.clock.running():
                    self._continue_tapping(self._server, tapped)
                self._settle(tapped.drill)
            elif self._withdraw_s is not None and running_s() > max(
                self._withdraw_s, self._progress_s + MAX_PATIENCE_S
            ):
                self._withdraw(self._server)
        except Exception:
            self._give_up()

    def updated(self, *, covered: bool) -> None:
        """Call right after an update. If a drill is waiting, serve what its plan needs.

        Args:
            covered: Whether the rank's mirror holds this commit point.
        """
        record, self._record = self._record, None
        server = self._server
        if server is None or record is None or self._tapped is not None or not server.awaited(case.START):
            return
        if self._script.collectives.saves.any_retained:  # a drill cannot repeat a save
            return
        drill = self._drill
        if drill is None or self._is_start_offered or (self._packer is not None and self._packer.is_alive()):
            return
        if (expected := self._expected_steps(drill)) is not None and record.state.step + 1 not in expected:
            return
        segment = self._session.segment
        phase = segment.phase
        segment.enter(Phase.WAITING)
        try:
            with drill.clock.running():
                self._serve(server, drill, record, covered=covered)
        except Exception:
            self._give_up()
        finally:
            segment.enter(phase)
        self._settle(drill)

    def _expected_steps(self, drill: _Drill) -> range | None:
        """Return when the drill's long segment is due, or None if any steps will do."""
        if drill.segment_kind is None:
            return None
        return self._history.expected_steps(drill.segment_kind, self._misses)

    # ---- the cost -------------------------------------------------------------------------------

    def _plan(self, drill: _Drill, record: CommitRecord, state_bytes: int) -> DrillPlan | None:
        """Choose the drill's scope. Returns None if the next steps must be sampled first."""
        spare_room_bytes = drill.usable_bytes - room.own_bytes(peak=True)
        room_bytes = max(0, min(room.room_bytes(), spare_room_bytes) - state_bytes)
        limit_bytes = drill.recording_limit_bytes = int(MEMORY_SHARE * room_bytes)
        usual = self._recent_steps.usual()
        plan = drill_budget.plan_drill(state_bytes, usual.volume(drill.distinct_bytes), limit_bytes)
        is_graphed = bool(usual.traffic.graphed_calls)
        if is_graphed and plan.scope is not DrillScope.WARM_UP:
            plan = DrillPlan(DrillScope.RESTORE, GRAPHED)
        if self._overrun is not None and running_s() < self._overrun_until_s:
            plan = min(plan, self._overrun, key=lambda candidate: candidate.scope)
        elif plan.scope is DrillScope.RESTORE and drill.distinct_bytes is None and not is_graphed:
            if_all_equal = drill_budget.plan_drill(state_bytes, usual.volume(0), limit_bytes)
            if if_all_equal.scope is DrillScope.STEPS:
                self._reserve(drill)
                self._tap(drill, record, ResultSampler(drill.clock))
                return None
        if plan.scope is not DrillScope.WARM_UP:
            if state_bytes > spare_room_bytes:
                raise case.NoCaseError(
                    f"a copy of its tensors needs {mebibytes(state_bytes)} of host memory, but the spare's node has "
                    f"{mebibytes(max(0, spare_room_bytes))} left beside the script. Give the job more memory"
                )
            self._reserve(drill)
        return plan

    def _fall_back(self, scope: DrillScope, reason: str) -> DrillPlan:
        """Return the plan of a drill that has exceeded its prediction, and remember that for later ones."""
        if self._overrun is not None:
            self._overrun_until_s = running_s() + OVERRUN_PAUSE_S
        self._overrun = DrillPlan(scope, f"in an earlier drill, {reason}")
        return DrillPlan(scope, reason)

    def _reserve(self, drill: _Drill) -> None:
        """Charge the longest stall in advance, since this process may not live to report the real one."""
        self._charge(self._total_stall_s - drill.counted_s + drill_budget.MAX_STALL_S)

    def _settle(self, drill: _Drill) -> None:
        """Charge the measured stall, unless it still grows."""
        if self._tapped is None:
            # A clock that ran far beyond the limit has timed a hang or a recovery.
            spent_s = min(drill.clock.spent_s, 2 * drill_budget.MAX_STALL_S)
            self._total_stall_s += spent_s - drill.counted_s
            drill.counted_s = spent_s
            self._charge(self._total_stall_s)

    def _charge(self, total_s: float) -> None:
        if abs(total_s - self._charged_s) >= _MIN_REPORTED_S:
            self._charged_s = total_s
            self._session.link.send(DrillStallCharged(worker=self._session.worker, total_s=total_s))

    # ---- the tensors ----------------------------------------------------------------------------

    def _serve(self, server: StateServer, drill: _Drill, record: CommitRecord, *, covered: bool) -> None:
        step = record.state.step
        self._withdraw(server)
        server.withdraw(case.NEEDS)
        server.offer(case.NEEDS, *case.pack_needs(step))
        self._copied.clear()
        try:
            plan = drill.fixed_plan or self._serve_tensors(server, drill, record, covered=covered)
        except (case.NoCaseError, MirrorError, room.NoRoomError) as error:
            self._offer(server, case.START, case.pack_refusal(step, str(error)))
            return
        except StallLimitError as error:
            drill.fixed_plan = self._fall_back(DrillScope.WARM_UP, f"copying its tensors {error}")
            plan = None  # the drill still waits, or asks again
        if plan is None:
            self._offer(server, case.SEGMENTS, case.pack_refusal(step, case.GAVE_UP))
        elif plan.scope is DrillScope.STEPS:
            recorder = CollectiveRecorder(
                drill.recording_limit_bytes, drill.clock, self._recent_steps.usual()
            )
            self._tap(drill, record, recorder)
        else:
            if plan.scope is DrillScope.WARM_UP:
                self._offer(server, case.START, case.pack_no_tensors(step))
            self._start_packing(server, plan, record, record)

    def _serve_tensors(
        self, server: StateServer, drill: _Drill, record: CommitRecord, *, covered: bool
    ) -> DrillPlan | None:
        """Plan the drill, and serve the tensors from where a recovery would take them, if the plan needs them.

        Returns:
            The plan, or None if the drill must be served at a later step.
        """
        if drill.clock.spent_s > drill_budget.STOP_AT_S / 2:
            raise case.NoCaseError(
                f"its earlier attempts have stalled the job for {drill.clock.spent_s:.0f} s"
            )
        session, tensors = self._session, self._script.tensors
        needs_mirror = tensors.peers.is_alone or exceeds_replica(record.state.tensors)
        if needs_mirror and session.directory.mirror_node(self._rank):
            return self._serve_mirror(server, drill, record) if covered else None
        own = tensors.peers.own
        if own is None or (private := self._constants.private(record, own["ranks"])) is None:
            return None
        manifest, buffers = constants.without(tensors.serving.export(), private)
        plan = self._plan(drill, record, manifest.state_bytes)
        if plan is None or plan.scope is DrillScope.WARM_UP:
            return plan
        server.offer(case.START, manifest, buffers)
        try:
            return plan if self._await_copy(drill.clock) else None
        finally:
            server.withdraw(case.START)

    def _serve_mirror(self, server: StateServer, drill: _Drill, record: CommitRecord) -> DrillPlan | None:
        session, shared = self._session, left_to_peers(record.state.tensors)
        with self._script.tensors.serving.served_tensors() as served:
            if served is None:
                return None
            with mirror_copy.opened(session, shared, served.pieces, drill.clock) as reader:
                if reader is None:
                    return None
                size_bytes = sum(entry.size_bytes for entry in reader.entries.values())
                plan = self._plan(drill, record, size_bytes)
                if plan is None or plan.scope is DrillScope.WARM_UP:
                    return plan
                if why := room.why_no_room(size_bytes, "a copy of its mirror", "its node"):
                    raise case.NoCaseError(why)
                # Training does not change this copy, so the rank need not wait for its download.
                self._offer(
                    server, case.START, mirror_copy.export(reader, session.machine.lineage, drill.clock)
                )
                return plan

    def _await_copy(self, clock: StallClock) -> bool:
        """Pause while the drill copies live tensors. Returns whether it has them all, or raises StallLimitError."""
        session, generation = self._session, self._session.generation_number
        self._progress_s = running_s()
        while not self._copied.wait(_POLL_S):
            if session.interrupted or session.generation_number != generation:
                return False
            clock.check()
            if running_s() - self._progress_s > self._patience_s:
                self._patience_s = min(2 * self._patience_s, MAX_PATIENCE_S)
                return False
        return self._complete

    # ---- the steps ------------------------------------------------------------------------------

    def _tap(self, drill: _Drill, record: CommitRecord, tap: ResultSampler | CollectiveRecorder) -> None:
        self._tapped = _TappedSteps(
            drill=drill,
            first=record,
            tap=tap,
            generation=self._session.generation_number,
            adoptions=len(self._script.heap.adopted),
            last_step=record.state.step + SEGMENT_COUNT,
        )
        if isinstance(tap, CollectiveRecorder) and (expected := self._expected_steps(drill)):
            assert drill.segment_kind is not None
            self._tapped.awaited_kind = drill.segment_kind
            self._tapped.last_step = expected.stop
            tap.extra_s = 2 * least_duration_s(drill.segment_kind)
        self._script.collectives.issuer.tap = tap

    def _continue_tapping(self, server: StateServer, tapped: _TappedSteps) -> None:
        record, first, tap = self._record, tapped.first, tapped.tap
        tapped.values.append(step_values.recorder.ended)
        if len(tapped.answers) < SEGMENT_COUNT * MAX_ANSWER_BYTES:
            tapped.answers += answer_log.ended_page()
        rejection = self._why_unusable(tapped)
        if rejection is None and record is not None and self._goes_on(tapped, record.state.step):
            if isinstance(tap, CollectiveRecorder) and tapped.awaited_kind is not None:
                tap.extra_s += tap.usual.duration_s
            return
        self._tapped = self._script.collectives.issuer.tap = None
        if isinstance(tap, ResultSampler):
            tapped.drill.distinct_bytes = tap.distinct_bytes() if rejection is None else None
        elif rejection is not None:
            tap.abandon(rejection)
            self._offer(server, case.SEGMENTS, case.pack_refusal(first.state.step, rejection))
        elif (failure := tap.why_unusable()) is not None:
            self._start_packing(server, self._fall_back(DrillScope.RESTORE, failure), first, first)
        elif tapped.awaited_kind is not None:
            self._misses += 1
            tap.abandon(case.MISSED)
            self._offer(server, case.SEGMENTS, case.pack_refusal(first.state.step, case.MISSED))
        else:
            assert record is not None
            self._overrun = None
            plan = DrillPlan(DrillScope.STEPS, segment_kinds=tuple(sorted(tapped.segment_kinds)))
            self._start_packing(server, plan, first, record, tap.calls, tapped.values, tapped.answers)

    def _goes_on(self, tapped: _TappedSteps, step: int) -> bool:
        """Return whether to tap another segment. The wait for a long one leaves half of each limit to that one."""
        drill = tapped.drill
        tap = tapped.tap
        if tapped.awaited_kind is not None and isinstance(tap, CollectiveRecorder):
            has_time = drill.clock.spent_s < drill_budget.STOP_AT_S / 2
            has_room = tap.kept_bytes <= drill.recording_limit_bytes / 2
            if tap.failure is not None or not (has_time and has_room):
                return False
        return step < tapped.last_step

    def _why_unusable(self, tapped: _TappedSteps) -> str | None:
        """Return why no drill can repeat the steps up to this commit point, or None if one can."""
        if self._record is None:
            return "a step could not be captured"
        if self._script.collectives.saves.any_retained:
            return "the script began an asynchronous save"
        if tapped.generation != self._session.generation_number:
            return "the job was interrupted"
        if is_mirrored(self._record.state.tensors) != is_mirrored(tapped.first.state.tensors):
            return "the rank gained or lost its mirror"
        if tapped.adoptions != len(self._script.heap.adopted):
            return case.ADOPTED_MEANWHILE
        has_lost_copy = self._copied.is_set() and not self._complete
        is_recording = isinstance(tapped.tap, CollectiveRecorder)
        return case.GAVE_UP if tapped.drill is not self._drill or (is_recording and has_lost_copy) else None

    # ---- the offers -----------------------------------------------------------------------------

    def _start_packing(
        self,
        server: StateServer,
        plan: DrillPlan,
        first: CommitRecord,
        last: CommitRecord,
        calls: Sequence[DrilledCollective] = (),
        values: Sequence[StepValues] = (),
        answers: bytes | bytearray = b"",
    ) -> None:
        """Offer `SEGMENTS` from another thread. Records do not change, and a route may hold gigabytes."""

        def pack() -> None:
            try:
                self._offer(server, case.SEGMENTS, self._pack(plan, first, last, calls, values, answers))
            except Exception as error:
                reason = f"its snapshots cannot be served: {error!r}"
                self._offer(server, case.SEGMENTS, case.pack_refusal(first.state.step, reason))

        self._packer = threading.Thread(target=pack, name="keepstep-drill-pack", daemon=True)
        self._withdraw_s = None
        self._packer.start()

    def _pack(
        self,
        plan: DrillPlan,
        first: CommitRecord,
        last: CommitRecord,
        calls: Sequence[DrilledCollective],
        values: Sequence[StepValues],
        answers: bytes | bytearray,
    ) -> tuple[TransferManifest, list[memoryview]]:
        identity, step = self._session.identity, first.state.step
        # Only the first is restored. The answers of the last are those on the way from the first.
        records = (first, CommitRecord(last.state, WarmupRoute(answers=with_folders(bytes(answers)))))
        encoded = [RecordCodec(identity.token, identity.job, self._rank).encode(record) for record in records]
        size_bytes = sum(len(chunk.data) for chunks in encoded for chunk in chunks)
        if why := room.why_no_room(size_bytes, "a copy of its snapshots", "its node"):
            return case.pack_refusal(step, why)
        return case.pack_segments(
            step, plan, self._session.link.welcome, list(map(_joined, encoded)), calls, values
        )

    def _offer(self, server: StateServer, key: str, offer: tuple[TransferManifest, list[memoryview]]) -> None:
        """Make an offer that lasts while the rank trains."""
        self._withdraw_s = running_s() + KEEP_OFFER_S
        if key == case.START:
            self._is_start_offered = True
        manifest, buffers = offer
        if buffers:
            self._holds_copies = True
        server.offer(key, manifest, buffers)

    def _yield_memory(self, server: StateServer, step: int) -> None:
        """Refuse the drill if the node is short of memory, and so free the copies that it has not fetched."""
        is_packing = self._packer is not None and self._packer.is_alive()
        if not self._holds_copies or is_packing or not (reason := room.reason_to_stop("the rank's node")):
            return
        if (tapped := self._tapped) is not None:
            self._tapped = self._script.collectives.issuer.tap = None
            self._settle(tapped.drill)
        self._withdraw(server)
        for key in (case.START, case.SEGMENTS):
            self._offer(server, key, case.pack_refusal(step, reason))

    def _withdraw(self, server: StateServer) -> None:
        self._withdraw_s = None
        self._is_start_offered = False
        self._holds_copies = False
        server.withdraw(case.START)
        server.withdraw(case.SEGMENTS)

    def _give_up(self) -> None:
        self._session.log_exception("cannot serve a drill:")
        self.close()

    def close(self) -> None:
        """Stop recording and serving, and free the copies."""
        self._tapped = self._script.collectives.issuer.tap = None
        server, self._server = self._server, None
        if server is not None:  # closing waits for its connections
            threading.Thread(target=server.close, name="keepstep-drill-close", daemon=True).start()

    # ---- the server's threads -------------------------------------------------------------------

    def _on_chunk(self, count: int) -> None:
        self._progress_s = running_s()

    def _on_note(self, key: str, held: int | None) -> None:
        if (server := self._server) is None:
            return
        if key == case.SEGMENTS:
            self._holds_copies = False  # a drill fetches these last
            server.withdraw(case.SEGMENTS)
            return
        # Otherwise a new drill, or one that asks again at once, could get the manifest of the old offer.
        server.withdraw(case.START)
        self._is_start_offered = False
        if key == case.START:
            self._complete = held is not None
            self._copied.set()
        else:
            fixed_plan = DrillPlan(DrillScope.WARM_UP) if key == case.CACHES else None
            self._drill = _Drill(
                usable_bytes=held or 0,
                fixed_plan=fixed_plan,
                segment_kind=int(key) if key.isdecimal() else None,
            )
