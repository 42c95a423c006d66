"""`AnswerLog`: records the answers to a rank's HTTP requests, and gives them to the processes that repeat its code.

    Answers of                   Are stored                                Go to
    The setup and the waypoints  In the route of each record               Warm-ups
    The setup's first requests   Also in the history that the agents keep  Warm-ups that have no record yet
    Those of them from a queue   Also in checkpoints                       The warm-up of a resume
    The current step segment     In a journal behind the committed record  A replacement's repeated step
    A drill's steps              In the drill's case                       That drill

A request is noted before it is sent, and its answer is stored before the script has read it to its end. So a
replacement finds the answer, or finds that the request may have been sent.
"""

from __future__ import annotations

import base64
import dataclasses
import os
import threading
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from keepstep.transparent import notices
from keepstep.transparent.sandbox.network import file_folders
from keepstep.transparent.sandbox.network.exchanges import (
    LIMITS_TEXT,
    MAX_ANSWER_BYTES,
    MAX_EXCHANGES,
    AnswerReplay,
    AnswerState,
    HttpExchange,
    ReplayPurpose,
    ReplayReports,
    decode_page,
    encode_page,
)
from keepstep.transparent.sandbox.network.http_request import HttpRequest

_SMALL_ANSWER_BYTES = 4 << 10  # an acknowledgement is kept beyond the limit
_MAX_DOWNLOAD_BYTES = 1 << 20  # a larger file can be downloaded again
_MAX_ROUTE_BYTES = 2 * MAX_ANSWER_BYTES
_MAX_FIRST_BYTES = 1 << 20  # every rank fetches the history of rank 0
_PAGE_BYTES = 16 << 10
_MAX_ENDPOINTS = 1024
_MAX_REASONS = 8

#: Gets all pages of the segment's journal, and whether it must wait until they would outlive the node.
JournalSaver = Callable[[Sequence[bytes], bool], None]


@dataclass(slots=True)
class WarmUpAnswers:
    """The reasons for which a warm-up's requests make a recovery inexact, or unverified."""

    inexact: list[str] = field(default_factory=list)
    unverified: list[str] = field(default_factory=list)

    def reports(self) -> ReplayReports:
        def add(reasons: list[str], reason: str) -> None:
            if reason not in reasons and len(reasons) < _MAX_REASONS:
                reasons.append(reason)

        return ReplayReports(
            lambda reason: add(self.inexact, reason), lambda reason: add(self.unverified, reason)
        )


@dataclass(slots=True)
class _UsualRequest:
    """The only request that an endpoint has had, since segment number `segment`. `checksum` is None after another."""

    checksum: int | None
    segment: int


def with_folders(page: bytes) -> bytes:
    """Return a page for another node, which also needs to know which folders hold files."""
    return file_folders.export() + b"\0" + page


def adopt_folders(data: bytes) -> bytes:
    """Take on the folders in a result of `with_folders`, and return its page."""
    findings, _, page = data.partition(b"\0")
    file_folders.merge(findings)
    return page


class PendingRequest:
    """One request, for the patch of a client. Its thread calls the methods in their order here.

    Attributes:
        may_be_answered: The client must hold the request back until it has asked for the `recorded_answer`.
        on_segment_end: Called if the script is still reading at a commit point, where the patch must let go.
    """

    def __init__(self, log: AnswerLog, request: HttpRequest, replay: AnswerReplay | None) -> None:
        self._log = log
        self._request = request
        self._parts: list[bytes] | None = []
        self._size_bytes = 0
        self._is_complete = False
        self.exchange = HttpExchange(
            name=str(request),
            server=request.server,
            endpoint=request.endpoint_key,
            checksum=zlib.crc32(request.target.encode()),
        )
        self.may_be_answered = replay is not None and replay.has_answers_for(self.exchange.endpoint)
        self.on_segment_end: Callable[[], None] | None = None

    def add_body(self, data: bytes | memoryview) -> None:
        self.exchange.checksum = zlib.crc32(data, self.exchange.checksum)

    def recorded_answer(self) -> bytes | None:
        """Call once the body is complete. Returns what the server would send, or None if it must be asked."""
        self._complete()
        self.exchange.is_download = file_folders.serves_files(self._request)
        return self._log.take(self.exchange)

    def before_sending(self) -> None:
        # A stream of small files must not cost a save for each.
        if not file_folders.has_served_files(self._request):
            self._log.store(self.exchange)

    def failed(self) -> None:
        """Call if the client raises an exception in place of an answer, or in the middle of one."""
        self._log.reading.discard(self)
        self._log.withdraw(self.exchange)

    def begin_answer(self, status: int, headers: Mapping[str, str], head: bytes) -> bool:
        """Call after `file_folders.note`. Returns whether the log needs the body, and a call of `end_answer`."""
        exchange = self.exchange
        exchange.is_download = file_folders.has_served_files(self._request)
        if exchange.is_download and exchange.number is None and not self._log.needs_downloads():
            return False
        self._complete()
        exchange.version = headers.get("etag") or file_folders.strong_validator(headers) or ""
        self._parts = [head]
        self._size_bytes = len(head)
        exchange.status = status
        exchange.answer_checksum = status
        self._log.reading.add(self)
        return True

    def add_answer(self, data: bytes | memoryview) -> None:
        exchange = self.exchange
        exchange.answer_checksum = zlib.crc32(data, exchange.answer_checksum)
        self._size_bytes += len(data)
        if self._size_bytes > self._log.room_bytes(exchange):
            self._parts = None
        elif self._parts is not None:
            self._parts.append(bytes(data))

    def end_answer(self) -> None:
        """Call when the script has read the body, or as much of it as it wants. Later calls do nothing."""
        with self._log.lock:
            if self not in self._log.reading:
                return
            self._log.reading.discard(self)
            self.exchange.state = AnswerState.TOO_LARGE if self._parts is None else AnswerState.KEPT
            self.exchange.answer = b"".join(self._parts or ())
            self._parts = None
            self._log.answered(self.exchange)

    def _complete(self) -> None:
        if not self._is_complete:
            self._is_complete = True
            self.exchange.is_usual = self._log.is_usual(self.exchange)


class AnswerLog:
    """The exchanges of this process. The training thread changes its role, and any thread may send a request.

    Attributes:
        lock: Held for every change, and while the journal is saved. No request is sent under it.
        route: The encoded answers for warm-ups. It is the same object while they do not change.
        reading: The requests whose answers the script has begun to read.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.route = b""
        self.reading: set[PendingRequest] = set()
        self._pid: int | None = None  # while it records or replays
        self._is_recording = False
        self._is_in_setup = True
        self._replay: AnswerReplay | None = None
        self._fetch_first: Callable[[], str] | None = None
        self._warm_up = WarmUpAnswers()
        self._usual: dict[str, _UsualRequest] = {}
        self._segment = 0
        self._save: JournalSaver | None = None
        self._exchanges: dict[int, HttpExchange] = {}  # of this segment, by number
        self._pages: list[bytes] = []
        self._kept_bytes = 0
        self._ended: list[HttpExchange] = []
        # The exchanges that `extend_route` has just added, if some look like credentials, and the route before them.
        self._undecided: tuple[bytes, list[HttpExchange]] | None = None
        # By endpoint, the checksum of an answer in the route that is not known to come from a queue.
        self._route_checksums: dict[str, int] = {}

    # ---- a rank ---------------------------------------------------------------------------------

    def start_recording(self) -> None:
        """Call before the script's first line, in a rank that starts or resumes the job."""
        self._pid = os.getpid()
        self._is_recording = True

    def stop(self) -> None:
        """Free all answers, because no process will repeat this one's code."""
        with self.lock:
            self._pid = None
            self._is_recording = False
            self.end_segment()
            self._ended = []
            self._undecided = None
            self.route = b""

    def begin_segment(self, save: JournalSaver) -> None:
        """Store each exchange with `save` from now on."""
        self._save = save

    def end_segment(self) -> None:
        """Call at a commit point. It waits for a save of another thread, and none follows."""
        with self.lock:
            self._save = None
            if self.reading:
                for pending in list(self.reading):
                    pending.failed()  # part of an answer would break the code that reads on
                    if pending.on_segment_end is not None:
                        pending.on_segment_end()
            self._replay = None
            self._is_in_setup = False
            self._segment += 1
            if not (self._exchanges or self._ended):
                return
            self._ended = [old for old in self._exchanges.values() if old.state is not AnswerState.FAILED]
            self._exchanges = {}
            self._pages = []
            self._kept_bytes = 0
            if self._undecided is not None:
                self.route, exchanges = self._undecided
                self._undecided = None
                self._add_to_route(exchanges, recurring={exchange.endpoint for exchange in self._ended})
            self._mark_queues()

    def _mark_queues(self) -> None:
        """Find the endpoints that have given the segment's requests other answers than the same ones in the route."""
        queues = {
            new.endpoint
            for new in self._ended
            if new.is_usual
            and new.state is AnswerState.KEPT
            and self._route_checksums.get(new.endpoint, new.answer_checksum) != new.answer_checksum
        }
        if queues:
            exchanges = decode_page(self.route)
            for old in exchanges:
                old.is_from_queue |= old.endpoint in queues
            self._set_route(exchanges)

    def _set_route(self, exchanges: Sequence[HttpExchange]) -> None:
        self.route = encode_page(exchanges)
        self._route_checksums = {
            old.endpoint: old.answer_checksum for old in exchanges if not old.is_from_queue
        }

    def extend_route(self) -> None:
        """Keep the answers of the segment that has ended, because warm-ups will run it."""
        if any(exchange.holds_credential() for exchange in self._ended):
            self._undecided = (self.route, self._ended)
        self._add_to_route(self._ended, recurring=set())

    def _add_to_route(self, exchanges: list[HttpExchange], recurring: set[str]) -> None:
        """A credential expires, so a warm-up must get its own. But what the next step asks for again is work."""
        room_bytes = _MAX_ROUTE_BYTES - len(self.route)
        last = {(exchange.endpoint, exchange.checksum): exchange for exchange in exchanges}
        kept = []
        for exchange in exchanges:
            # A rank may have waited minutes for a server to start, which a warm-up need not repeat.
            if exchange.status >= 400 and last[exchange.endpoint, exchange.checksum] is not exchange:
                continue
            if exchange.endpoint not in recurring and exchange.holds_credential():
                kept.append(exchange.without_answer(AnswerState.CREDENTIAL))
            elif exchange.answer and len(exchange.answer) > room_bytes:
                kept.append(exchange.without_answer(AnswerState.TOO_LARGE))
            else:
                kept.append(exchange)
                room_bytes -= len(exchange.answer)
        if kept:
            self._set_route([*decode_page(self.route), *kept])

    def first_answers(self) -> str:
        """Return the start of `route` as text, for the requests that precede `init_process_group`."""
        first = []
        room_bytes = _MAX_FIRST_BYTES
        for exchange in decode_page(self.route):
            room_bytes -= len(exchange.answer)
            if room_bytes < 0:
                break
            first.append(exchange)
        return base64.b64encode(with_folders(encode_page(first))).decode() if self.route else ""

    def ended_page(self) -> bytes:
        """Return the answers of the segment that has ended, for a drill."""
        return encode_page(self._ended)

    # ---- a process that repeats a rank's code ---------------------------------------------------

    def begin_warm_up(self, fetch_first: Callable[[], str]) -> None:
        """Call once a spare or a drill knows its rank. `fetch_first` returns that rank's `first_answers`."""
        self._fetch_first = fetch_first
        self._replay = AnswerReplay(ReplayPurpose.WARM_UP, [], self._warm_up.reports())
        self._pid = os.getpid()

    def load_route(self, route: bytes) -> None:
        """Give a warm-up all its answers. A rank that resumes from a checkpoint also records those that it lacks."""
        recorded = decode_page(route)
        with self.lock:
            if self._replay is not None:
                self._fetch_first = None
                self._replay.recorded = recorded
            elif recorded:
                self._set_route(recorded)
                self._replay = AnswerReplay(ReplayPurpose.WARM_UP, recorded, WarmUpAnswers().reports())

    def end_warm_up(self) -> WarmUpAnswers:
        """Call before the restore, whose loaders need real data."""
        self.end_segment()
        return self._warm_up

    def begin_drilled_steps(self, page: bytes) -> None:
        """The network guard stops a drill at any other request than a download, so nothing is reported here."""
        self._replay = AnswerReplay(ReplayPurpose.DRILLED_STEPS, decode_page(page), WarmUpAnswers().reports())

    def resume(
        self,
        route: bytes,
        pages: Sequence[bytes],
        on_inexact: Callable[[str], None],
        on_unverified: Callable[[str], None],
    ) -> None:
        """Continue the log of the worker whose record this process has restored, and repeat that worker's segment."""
        with self.lock:
            self.start_recording()
            self._is_in_setup = False
            self._set_route(decode_page(route))
            self._pages = list(pages)
            inherited = decode_page(b"".join(pages))
            self._exchanges = {old.number: old for old in inherited if old.number is not None}
            self._kept_bytes = sum(len(exchange.answer) for exchange in inherited)
            if inherited:
                reports = ReplayReports(on_inexact, on_unverified)
                self._replay = AnswerReplay(ReplayPurpose.REPEATED_STEP, inherited, reports)

    # ---- the requests ---------------------------------------------------------------------------

    def covers_thread(self) -> bool:
        """Return whether this thread's requests belong to the segments. Heartbeats and uploaders run beside them."""
        return self._pid == os.getpid() and not threading.current_thread().daemon

    def begin_request(self, request: HttpRequest) -> PendingRequest:
        """Call if `covers_thread`, before the first byte is sent."""
        with self.lock:
            if self._replay is not None and self._fetch_first is not None:
                first = base64.b64decode(self._fetch_first())
                self._fetch_first = None
                self._replay.recorded = decode_page(adopt_folders(first))
            return PendingRequest(self, request, self._replay)

    def is_usual(self, request: HttpExchange) -> bool:
        """Note a complete request, and return its `is_usual`."""
        with self.lock:
            usual = self._usual.get(request.endpoint)
            if usual is None:
                if len(self._usual) < _MAX_ENDPOINTS:
                    self._usual[request.endpoint] = _UsualRequest(request.checksum, self._segment)
                return False
            if usual.checksum != request.checksum:
                usual.checksum = None
            return usual.checksum is not None and usual.segment < self._segment

    def take(self, request: HttpExchange) -> bytes | None:
        with self.lock:
            return None if self._replay is None else self._replay.take(request)

    def needs_downloads(self) -> bool:
        """Return whether to follow a file's download. It may change before a warm-up, but hardly within a step."""
        if self._replay is not None:
            return True
        return self._is_in_setup and len(self._exchanges) < MAX_EXCHANGES // 2

    def room_bytes(self, exchange: HttpExchange) -> int:
        """Return the size up to which an answer is kept."""
        if not self._is_recording:
            return 0
        room_bytes = MAX_ANSWER_BYTES - self._kept_bytes
        if exchange.is_download:
            room_bytes = min(_MAX_DOWNLOAD_BYTES, room_bytes - MAX_ANSWER_BYTES // 2)
        return max(room_bytes, _SMALL_ANSWER_BYTES)

    def answered(self, exchange: HttpExchange) -> None:
        """Call with the lock, once a request that was sent has its answer."""
        if len(exchange.answer) > self.room_bytes(exchange):  # other threads have used the room
            exchange.state = AnswerState.TOO_LARGE
            exchange.answer = b""
        repeated = None if self._replay is None else self._replay.judge(exchange)
        if not self._is_recording:
            return
        # The next replacement must find this answer in its place.
        if repeated is not None:
            self.withdraw(repeated)
        if exchange.is_download and exchange.number is None and not self._is_in_setup:
            return
        if exchange.state is AnswerState.TOO_LARGE and not exchange.is_download:
            _notify(exchange)
        self._kept_bytes += len(exchange.answer)
        self.store(exchange)

    def withdraw(self, exchange: HttpExchange) -> None:
        """Remove an exchange from the segment."""
        with self.lock:
            exchange.state = AnswerState.FAILED
            exchange.answer = b""
            if self._has(exchange):
                self.store(exchange)

    def _has(self, exchange: HttpExchange) -> bool:
        """A request that has outlasted a commit point has a number of the earlier segment."""
        return exchange.number is not None and self._exchanges.get(exchange.number) is exchange

    def store(self, exchange: HttpExchange) -> None:
        """Add an exchange to the segment, or store its new state."""
        with self.lock:
            if not self._is_recording:
                return
            if not self._has(exchange):
                number = max(self._exchanges, default=-1) + 1
                if number > MAX_EXCHANGES:
                    return
                if number == MAX_EXCHANGES:
                    _notify(exchange)
                    exchange = dataclasses.replace(exchange.without_answer(AnswerState.OVERFLOW), endpoint="")
                exchange.number = number
            assert exchange.number is not None
            self._exchanges[exchange.number] = exchange
            if self._is_in_setup:
                return
            frame = exchange.encode()
            if self._pages and len(self._pages[-1]) + len(frame) <= _PAGE_BYTES:
                self._pages[-1] += frame
            else:
                self._pages.append(frame)
            if self._save is not None:
                self._save(self._pages, exchange.state not in (AnswerState.AWAITED, AnswerState.FAILED))


def _notify(exchange: HttpExchange) -> None:
    notices.add(
        f"the script gets more than {LIMITS_TEXT}, from {exchange.server}. A replacement asks for the rest again, and "
        "its recovery fails if an answer is seen to differ. Fetch less in a step, or serve the data as files with an ETag"
    )


answer_log = AnswerLog()
