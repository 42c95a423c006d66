"""`HttpExchange`: a request with its answer, its encoding, and the rules by which another process gets that answer."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import json
import re
import struct
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from keepstep.transparent.sandbox.inputs.credentials import MAX_CREDENTIAL_BYTES, without_secrets

MAX_ANSWER_BYTES = 16 << 20  # of a setup or a step segment
MAX_EXCHANGES = 5000
LIMITS_TEXT = f"{MAX_ANSWER_BYTES >> 20} MiB of answers, or {MAX_EXCHANGES} requests, between two steps"

_FRAME = struct.Struct("<II")  # the lengths of the fields' JSON, and of the answer
_GRANT = re.compile(
    rb"(?:[?&]|\\u0026)(?:x-amz-|x-goog-)?(?:signature|sig|jwt|token)=|^set-cookie: [^=]*(?:sess|auth|token)",
    re.IGNORECASE | re.MULTILINE,
)
_GZIP_MAGIC = b"\x1f\x8b\x08"


class AnswerState(enum.StrEnum):
    """What a rank has of a request's answer."""

    AWAITED = "awaited"  # the service may have handled the request
    FAILED = "failed"  # the script got an exception instead
    KEPT = "kept"
    TOO_LARGE = "too_large"
    CREDENTIAL = "credential"  # it would have expired before a warm-up
    OVERFLOW = "overflow"  # stands for all the requests beyond `MAX_EXCHANGES`


@dataclass(slots=True, eq=False, kw_only=True)
class HttpExchange:
    """A request of the script, and what has become of it.

    Attributes:
        number: Its place in a step segment's journal, where a later frame replaces an earlier one. None elsewhere.
        name: The request, for the user.
        endpoint: The request's `endpoint_key`.
        checksum: That of its query and body, once it is sent.
        is_usual: Whether its process has sent exactly this in an earlier segment, and nothing else to its endpoint.
        is_from_queue: Whether the same request has had another answer in a later step, so that each answer is work.
        is_download: Whether its folder held only files, as far as the process knew after the answer.
        version: The answer's ETag or time of modification.
        answer_checksum: That of the answer's status, and of as much of its body as the script has read.
        answer: Its head and that part of its body, as the server has sent them.
    """

    number: int | None = None
    name: str
    server: str
    endpoint: str
    checksum: int = 0
    is_usual: bool = False
    is_from_queue: bool = False
    is_download: bool = False
    state: AnswerState = AnswerState.AWAITED
    status: int = 0
    version: str = ""
    answer_checksum: int = 0
    answer: bytes = b""

    def encode(self) -> bytes:
        """Return one frame. Frames can be concatenated. Checkpoints store them, so the fields keep their names."""
        fields = json.dumps({name: getattr(self, name) for name in _ENCODED_FIELDS}).encode()
        return _FRAME.pack(len(fields), len(self.answer)) + fields + self.answer

    def without_answer(self, state: AnswerState) -> HttpExchange:
        return dataclasses.replace(self, state=state, answer=b"")

    def has_answer_of(self, other: HttpExchange) -> bool:
        """Return whether the script got the same from both. Compression and chunks may vary for one version."""
        if self.version and self.version == other.version:
            return True
        return self.answer_checksum == other.answer_checksum

    def holds_credential(self) -> bool:
        """Guess whether the answer grants access, as a token, a signed URL or a session's cookie does."""
        head, _, body = self.answer.partition(b"\r\n\r\n")
        if len(body) > MAX_CREDENTIAL_BYTES:
            body = b""
        if (start := body.find(_GZIP_MAGIC)) >= 0:  # a chunk's size may precede it
            with contextlib.suppress(zlib.error):
                body = zlib.decompressobj(zlib.MAX_WBITS | 16).decompress(body[start:], MAX_CREDENTIAL_BYTES)
        return _GRANT.search(head + body) is not None or without_secrets(body) != body


_ENCODED_FIELDS = [field.name for field in dataclasses.fields(HttpExchange) if field.name != "answer"]


def encode_page(exchanges: Iterable[HttpExchange]) -> bytes:
    """Encode exchanges that will not change. Such pages can be concatenated."""
    return b"".join(dataclasses.replace(exchange, number=None).encode() for exchange in exchanges)


def decode_page(data: bytes) -> list[HttpExchange]:
    """Return the latest state of each exchange, in the order of the requests."""
    exchanges: dict[object, HttpExchange] = {}
    at = 0
    while at < len(data):
        fields_bytes, answer_bytes = _FRAME.unpack_from(data, at)
        start = at + _FRAME.size
        fields = json.loads(data[start : start + fields_bytes])
        at = start + fields_bytes + answer_bytes
        fields["state"] = AnswerState(fields["state"])
        exchange = HttpExchange(**fields, answer=data[at - answer_bytes : at])
        exchanges[exchange if exchange.number is None else exchange.number] = exchange
    return [exchange for exchange in exchanges.values() if exchange.state is not AnswerState.FAILED]


def queue_answers(page: bytes) -> bytes:
    """Return the part of a warm-up's answers that a checkpoint keeps.

    A later job must introduce itself to its services, so it sends its other requests again. But it would discard
    whatever its warm-up took from a queue.
    """
    return encode_page(old for old in decode_page(page) if old.is_from_queue and old.answer)


class ReplayPurpose(enum.Enum):
    """The code that runs again."""

    WARM_UP = enum.auto()  # a restore replaces its results
    DRILLED_STEPS = enum.auto()  # their results are only compared
    REPEATED_STEP = enum.auto()  # the job trains on its results


class ReplayReports(NamedTuple):
    """Each gets a reason: `inexact` if an answer is known to differ from the rank's, `unverified` if it may."""

    inexact: Callable[[str], None]
    unverified: Callable[[str], None]


class AnswerReplay:
    """Matches this process's requests with a rank's exchanges. It has no lock and does no I/O."""

    def __init__(self, purpose: ReplayPurpose, recorded: list[HttpExchange], reports: ReplayReports) -> None:
        self.purpose = purpose
        self.recorded = recorded
        self._reports = reports
        self._used: set[int] = set()  # positions in `recorded`, which a longer list may replace

    def has_answers_for(self, endpoint: str) -> bool:
        """Return whether `take` may find an answer, once the request's body is known."""
        return any(old.endpoint == endpoint and old.state is AnswerState.KEPT for old in self.recorded)

    def take(self, request: HttpExchange) -> bytes | None:
        """Return the answer that a request gets without being sent, or None if it must be sent."""
        position = self._counterpart(request)
        if position is None:
            # A warm-up may run more steps than were recorded. Any answer of the right form will do for them.
            if self.purpose is not ReplayPurpose.WARM_UP or request.is_download:
                return None
            earlier = [old for old in self.recorded if old.endpoint == request.endpoint and old.answer]
            equal = [old for old in earlier if old.checksum == request.checksum]
            return (equal or earlier)[-1].answer if earlier else None
        old = self.recorded[position]
        if old.state is not AnswerState.KEPT or not self._fits(old, request):
            return None
        self._used.add(position)
        return old.answer

    def _fits(self, old: HttpExchange, request: HttpExchange) -> bool:
        """Return whether the answer to `old` is one to `request`."""
        if old.checksum == request.checksum:
            return True
        # If neither process ever varies its request, the two differ only in something like a process id.
        if old.is_usual and request.is_usual:
            return True
        # Training must not pair new rollouts with old rewards. Elsewhere, a timestamp is the likelier difference.
        return self.purpose is not ReplayPurpose.REPEATED_STEP and not request.is_download

    def _counterpart(self, request: HttpExchange) -> int | None:
        """Return the first unused exchange with an equal request, or else with the same endpoint."""
        unused = [
            position
            for position, old in enumerate(self.recorded)
            if old.endpoint == request.endpoint and position not in self._used
        ]
        equal = [position for position in unused if self.recorded[position].checksum == request.checksum]
        awaited = [position for position in unused if self.recorded[position].state is AnswerState.AWAITED]
        return next(iter(equal or awaited or unused), None)

    def judge(self, sent: HttpExchange) -> HttpExchange | None:
        """Report how the answer to a request that was sent relates to the rank's. Returns the exchange that it repeats."""
        position = self._counterpart(sent)
        if position is None:
            if not sent.is_download:
                self._judge_unknown(sent)
            return None
        old = self.recorded[position]
        is_repeat = old.state is AnswerState.AWAITED or self._fits(old, sent)
        if is_repeat:
            self._used.add(position)
        if old.state is AnswerState.AWAITED:
            if not sent.is_download:
                self._reports.unverified(f"the rank had no answer to {sent.name} yet, so it was sent again")
        elif old.has_answer_of(sent):
            pass
        elif not is_repeat:
            if not sent.is_download:
                self._reports.unverified(
                    f"{sent.name} had other contents than the rank's, and another answer"
                )
        elif old.state is AnswerState.CREDENTIAL:
            self._reports.unverified(f"{sent.name} was sent again, because its answer holds a credential")
        else:
            self._reports.inexact(
                f"{sent.name} got another answer than on the rank, whose answer was too large to record"
            )
        return old if is_repeat else None

    def _judge_unknown(self, sent: HttpExchange) -> None:
        unused = [old for position, old in enumerate(self.recorded) if position not in self._used]
        if any(old.state is AnswerState.OVERFLOW for old in unused):
            self._reports.unverified(
                f"{sent.name} was sent again, because the rank had more than {LIMITS_TEXT}"
            )
        elif self.purpose is ReplayPurpose.WARM_UP:
            self._reports.unverified(f"the warm-up has sent {sent.name}, for which no answer was recorded")
        elif skipped := [old for old in unused if old.server == sent.server and not old.is_download]:
            self._reports.unverified(f"{sent.name} was sent where the rank had sent {skipped[0].name}")
