"""For any input, the decoders return a message or raise a one-line WireError.

`make fuzz` runs a million inputs.
"""

from __future__ import annotations

import contextlib
import enum
import json
import math
import os
import socket
import types
import typing
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from keepstep.core.actions import Announce
from keepstep.core.events import FailureReported, NodeProgressed, WorkerExited, WorkerSuspected
from keepstep.core.job.validation import why_report_is_impossible
from keepstep.core.types import Generation
from keepstep.errors import WireError
from keepstep.wire.backup_frames import _HEAD, _RANGE, RecordSent, pack_record, unpack_record
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import AgentHello, Hello, StoreRequest
from keepstep.wire.registry import MESSAGE_TYPES, TAGS
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.framing import frame
from keepstep.worker.transfer import StateServer
from keepstep.worker.transfer import server as transfer_server
from keepstep.worker.transfer.protocol import REQUEST
from tests.unit.worker.transfer.helpers import KEY, make_state, manifest_of, serving

pytestmark = pytest.mark.slow

EXAMPLES = int(os.environ.get("KEEPSTEP_FUZZ", "10000"))
TIMEOUT_S = 0 if EXAMPLES > 10_000 else 300


def fuzz(share: float) -> settings:
    """Return settings that use this share of the example budget."""
    return settings(
        max_examples=math.ceil(share * EXAMPLES),
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
        derandomize=EXAMPLES <= 10_000,
    )


SEEDS: list[Any] = [
    Announce(generation=Generation(number=3, ranks=(4, 5), donors={7: 1}), reason="r", peers={"a": "b:1"}),
    AgentHello(version=2, proof="t", node="n", slots=2, pid=3, advertise="127.0.0.1", exited={3: -9}),
    Hello(version=2, token="t", worker=1, pid=2, role="control"),
    StoreRequest(request=1, op="set", keys=("g1/a",), value=b"\x00\xff"),
    WorkerExited(worker=1, status=-9, first_evidence_s=1.5),
    WorkerSuspected(worker=1, reason="r", evidence={"a": [1, {"b": None}]}),
    NodeProgressed(node="n", generation=1, published=2, steps={1: 2}),
    FailureReported(worker=1, generation=2, reason="x"),
]
JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 70), 1 << 70) | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=8,
)


def check_decode(data: bytes) -> None:
    """Assert that decoding yields a message that round-trips, or a one-line WireError."""
    try:
        message = decode(data)
    except WireError as error:
        error_text = str(error)
    else:
        assert type(message) in TAGS
        assert decode(encode(message)) == message or message != message  # a NaN differs from itself
        return
    assert error_text and "\n" not in error_text and len(error_text) < 2000


@pytest.mark.timeout(TIMEOUT_S)
@fuzz(0.4)
@given(st.binary(max_size=200))
def test_decode_handles_arbitrary_bytes(data: bytes) -> None:
    check_decode(data)


@pytest.mark.timeout(TIMEOUT_S)
@fuzz(0.5)
@given(st.sampled_from(SEEDS), st.binary(max_size=12), st.integers(0, 400))
def test_decode_handles_mutated_and_truncated_messages(seed: Any, changes: bytes, length: int) -> None:
    """Each mutation is three bytes of `changes`, a position and a value. Bytes are cheaper to draw than
    integers.
    """
    data = bytearray(encode(seed))
    for place_high, place_low, value in zip(*[iter(changes)] * 3, strict=False):
        data[(place_high << 8 | place_low) % len(data)] = value
    check_decode(bytes(data[: max(1, length)] if length < len(data) else data))


def minimal_value(hint: Any) -> Any:
    """Return a minimal JSON value for an annotation, with one item in every container."""
    origin, args = typing.get_origin(hint), typing.get_args(hint)
    simple = {int: 1, float: 0.5, str: "x", bool: True, bytes: "", Any: None}
    if hint in simple:
        return simple[hint]
    if origin in (typing.Union, types.UnionType):
        return minimal_value(args[0])
    if origin is typing.Literal:
        return args[0]
    if origin is tuple:
        return [minimal_value(args[0])]
    if isinstance(origin, type) and issubclass(origin, Mapping):
        return {"1": minimal_value(args[1])}
    if issubclass(hint, enum.Enum):
        return next(iter(hint)).value
    return {name: minimal_value(inner) for name, inner in typing.get_type_hints(hint).items()}


BODIES = {name: {"type": name, **minimal_value(cls)} for name, cls in MESSAGE_TYPES.items()}
BODIES["GpuChosen"]["device_index"] = 0  # it must be one of the visible devices


@pytest.mark.timeout(TIMEOUT_S)
@fuzz(0.1 / len(BODIES))
@given(st.lists(st.tuples(st.integers(0, 20), JSON), min_size=1, max_size=3), st.booleans())
def test_decode_handles_arbitrary_field_values(changes: list[tuple[int, Any]], whole: bool) -> None:
    """Try each value in every message type, since generating it costs far more than decoding it.

    The other fields are valid, so that the decoder reaches the changed ones. Unless `whole`, the last field
    is missing.
    """
    for valid in BODIES.values():
        body = dict(valid)
        fields = [*body, "unknown"]
        for at, value in changes:
            body[fields[at % len(fields)]] = value
        if not whole:
            body.popitem()
        check_decode(json.dumps(body).encode())


RECORD = RecordSent(
    sequence=2, rank=1, generation=3, kind="gate", step=7, lineage="ab" * 16, payload=bytes(range(256)) * 8
)
BEFORE = b"shorter" + RECORD.payload[600:]
FRAME = pack_record(RECORD, BEFORE)


def check_unpack(data: bytes, before: bytes) -> None:
    """Assert that unpacking yields a record that round-trips, or a one-line WireError."""
    try:
        record = unpack_record(data, before)
    except WireError as error:
        error_text = str(error)
    else:
        assert unpack_record(pack_record(record, before), before) == record
        return
    assert error_text and "\n" not in error_text


@pytest.mark.timeout(TIMEOUT_S)
@fuzz(0.05)
@given(st.lists(st.tuples(st.integers(0, 90), st.integers(0, 255)), max_size=4), st.integers(0, len(FRAME)))
def test_unpack_handles_mutated_and_truncated_records(changes: list[tuple[int, int]], length: int) -> None:
    data = bytearray(FRAME)
    for at, value in changes:
        data[at] = value
    check_unpack(bytes(data[:length] if length % 2 else data), BEFORE)


@pytest.mark.timeout(TIMEOUT_S)
@fuzz(0.05)
@given(
    st.binary(max_size=20),
    st.lists(st.tuples(st.integers(0, 24), st.integers(0, 24)), max_size=3),
    st.binary(max_size=24),
    st.integers(0, 24),
)
def test_unpack_handles_arbitrary_ranges(
    before: bytes, ranges: list[tuple[int, int]], literal: bytes, size: int
) -> None:
    head = _HEAD.pack(1, 0, 0, 0, False, 1, bytes(16), size, zlib.crc32(literal), len(ranges))
    check_unpack(head + b"".join(_RANGE.pack(*span) for span in ranges) + literal, before)


@pytest.fixture(scope="module")
def source() -> Iterator[StateServer]:
    with serving() as server, pytest.MonkeyPatch.context() as patch:
        patch.setattr(transfer_server, "_WATCH_INTERVAL_S", 0.0)  # detect a disconnected target immediately
        yield server


IDENTITY = manifest_of(make_state()).identity()
BASE_REQUEST: dict[str, Any] = {"op": "stream", "key": KEY, "wait_s": 1, "identity": IDENTITY}


@pytest.mark.timeout(TIMEOUT_S)
@fuzz(0.02)
@given(
    st.sampled_from(["manifest", "stream", "note", "?"]),
    st.dictionaries(st.sampled_from([*BASE_REQUEST, "after", "held"]), JSON, max_size=2),
    st.lists(st.tuples(st.integers(0, 7), st.integers(0, (1 << 64) - 1), st.integers(0, 40)), max_size=2),
)
def test_state_server_handles_arbitrary_requests(
    source: StateServer, op: str, changes: dict[str, Any], requests: list[tuple[int, int, int]]
) -> None:
    """The server replies or closes the connection. It raises nothing else and never waits for a closed
    target.
    """
    ours, theirs = socket.socketpair()
    with ours, theirs:
        text = json.dumps(BASE_REQUEST | {"op": op} | changes).encode()
        ours.sendall(frame(text) + b"".join(REQUEST.pack(*request) for request in requests))
        ours.shutdown(socket.SHUT_WR)
        connection = BulkConnection()
        connection.attach(theirs)
        with contextlib.suppress(OSError, WireError):
            source._serve(connection)


def test_minimal_bodies_are_valid_messages() -> None:
    """Otherwise the field fuzzing would only ever hit one error. This also runs validation on every message
    type.
    """
    for body in BODIES.values():
        message = decode(json.dumps(body).encode())
        assert encode(message) and why_report_is_impossible(message, world_size=2, newest=1) is None
