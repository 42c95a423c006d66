"""The codec round-trips every message and rejects everything else."""

from __future__ import annotations

import dataclasses
import enum
import json
import random
import types
import typing
from collections.abc import Mapping
from typing import Any, Literal, Union

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keepstep.core.actions import Announce, KillWorker
from keepstep.core.events import WorkerExited, WorkerIdle, WorkerSuspected
from keepstep.core.types import Course, Generation, Lineage, RecoveryPlan, Vote
from keepstep.errors import WireError
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import Fetched, Hello, StoreReply, Welcome
from keepstep.wire.registry import MESSAGE_TYPES

TEXT = st.text(st.characters(exclude_categories=("Cs",)), max_size=12)
INTS = st.integers(-(2**63), 2**63)
FLOATS = st.floats(allow_nan=False, allow_infinity=False)
PLAIN = st.recursive(
    st.none() | st.booleans() | INTS | FLOATS | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=8,
)


def values(hint: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for any value that the annotation allows."""
    origin, args = typing.get_origin(hint), typing.get_args(hint)
    simple = {
        int: INTS,
        float: FLOATS,
        str: TEXT,
        bool: st.booleans(),
        bytes: st.binary(max_size=40),
        Any: PLAIN,
    }
    if hint in simple:
        return simple[hint]
    if hint is type(None):
        return st.none()
    if origin in (Union, types.UnionType):
        return st.one_of(*map(values, args))
    if origin is Literal:
        return st.sampled_from(args)
    if origin is tuple:
        return st.lists(values(args[0]), max_size=4).map(tuple)
    if isinstance(origin, type) and issubclass(origin, Mapping):
        return st.dictionaries(values(args[0]), values(args[1]), max_size=3)
    if isinstance(hint, type) and issubclass(hint, enum.Enum):
        return st.sampled_from(list(hint))
    return messages_of(hint)


def messages_of(cls: type) -> st.SearchStrategy[Any]:
    hints = typing.get_type_hints(cls)
    return st.builds(cls, **{field.name: values(hints[field.name]) for field in dataclasses.fields(cls)})


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(MESSAGE_TYPES))
def test_every_message_round_trips(name: str) -> None:
    @settings(max_examples=25, deadline=None, database=None)
    @given(messages_of(MESSAGE_TYPES[name]))
    def round_trips(message: object) -> None:
        assert decode(encode(message)) == message

    round_trips()


def test_events_actions_and_messages_are_registered() -> None:
    for name in (
        "WorkerExited",
        "StopRequested",
        "Announce",
        "EndJob",
        "Vote",
        "Verdict",
        "Hello",
        "StoreReply",
    ):
        assert name in MESSAGE_TYPES


def test_nested_values_keep_their_types() -> None:
    vote = Vote(worker=3, rank=1, shard="s", held_shard=None, step=4, lineage=Lineage("ab", 4, (0, 0, 1, 1)))
    plan = RecoveryPlan(target=4, lineage=vote.lineage, courses={3: Course.KEEP}, reason="r")
    again = decode(encode(plan))
    assert again == plan and again.courses[3] is Course.KEEP and isinstance(again.lineage.tail, tuple)
    assert decode(encode(vote)) == vote


def test_enum_member_is_encoded_as_its_value() -> None:
    raw = json.loads(encode(RecoveryPlan(target=None, lineage=None, courses={1: Course.ROLL}, reason="")))
    assert raw["courses"] == {"1": "roll"} and raw["type"] == "Verdict"


IDLE = {
    "type": "WorkerParked",
    "worker": 1,
    "readiness": "warm",
    "held_bytes": 0,
    "pid": 0,
    "uncontained_reason": "",
}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"type": "Nonsense"}, "unknown message type 'Nonsense'"),
        ({"type": None}, "unknown message type None"),
        ({"type": ["WorkerParked"]}, "unknown message type"),
        ({"type": "KeepstepError"}, "unknown message type"),
        ({"worker": "1"}, "WorkerParked.worker: expected a whole number, got text"),
        ({"worker": 1.0}, "expected a whole number"),
        ({"worker": True}, "expected a whole number"),
        ({"worker": None}, "got null"),
        ({"readiness": 7}, "WorkerParked.readiness: expected text"),
        ({"readiness": "\ud800"}, "not valid Unicode"),
        ({"extra": 1}, "has unknown field 'extra'"),
    ],
)
def test_invalid_field_raises_a_one_line_error(change: dict[str, Any], expected: str) -> None:
    with pytest.raises(WireError) as caught:
        decode(json.dumps(IDLE | change).encode())
    assert expected in str(caught.value) and "\n" not in str(caught.value)


def test_missing_field_is_rejected_even_with_a_default() -> None:
    raw = json.loads(encode(WorkerExited(worker=1, status=-9)))
    del raw["oom_killed"]
    with pytest.raises(WireError, match="WorkerExited lacks oom_killed"):
        decode(json.dumps(raw).encode())


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xff\xfe",
        b"[]",
        b"3",
        b"{",
        b"null",
        b'{"type": "WorkerParked", "worker": 1, "worker": 2, "readiness": "warm"}',
        b"[" * 100_000,
        b'{"a":' * 50_000,
        b'{"type": "WorkerParked", "worker": ' + b"9" * 5000 + b', "readiness": "warm"}',
    ],
)
def test_malformed_input_raises_wire_error(data: bytes) -> None:
    with pytest.raises(WireError) as caught:
        decode(data)
    assert len(str(caught.value)) < 200


@pytest.mark.parametrize("number", ["NaN", "Infinity", "1e999", "-1e999"])
def test_non_finite_number_is_rejected(number: str) -> None:
    text = encode(KillWorker(worker=1, reason="r", grace_s=0.25)).decode().replace("0.25", number)
    with pytest.raises(WireError):
        decode(text.encode())
    suspected = (
        encode(WorkerSuspected(worker=1, reason="r", evidence={"cpu": 0.25})).decode().replace("0.25", number)
    )
    with pytest.raises(WireError):
        decode(suspected.encode())


def test_encode_rejects_invalid_messages() -> None:
    with pytest.raises(WireError, match=r"WorkerParked\.worker: expected a whole number"):
        encode(WorkerIdle(worker="1", readiness="warm"))  # type: ignore[arg-type]
    with pytest.raises(WireError, match="not a protocol message"):
        encode(object())
    with pytest.raises(WireError, match="not finite"):
        encode(KillWorker(worker=1, reason="", grace_s=float("nan")))
    with pytest.raises(WireError, match="JSON value"):
        encode(WorkerSuspected(worker=1, reason="", evidence={"what": object()}))
    with pytest.raises(WireError, match="whole number"):
        encode(Announce(generation=Generation(number=1, ranks=(None,)), reason=""))  # type: ignore[arg-type]


def test_lone_surrogates_are_escaped() -> None:
    message = decode(
        encode(WorkerSuspected(worker=1, reason="file caf\udce9.py", evidence={"log": "\udcff"}))
    )
    assert message.reason == "file caf\\udce9.py" and message.evidence == {"log": "\\udcff"}


def test_bytes_are_strict_base64() -> None:
    assert decode(encode(Fetched(request=1, data=b"\x00\xff"))).data == b"\x00\xff"
    assert decode(encode(StoreReply(request=1, ok=True, values=(b"", b"a")))).values == (b"", b"a")
    for wrong in ("a", "!!!!", "é", 5, ["YQ=="]):
        raw = json.loads(encode(Fetched(request=1, data=b""))) | {"data": wrong}
        with pytest.raises(WireError):
            decode(json.dumps(raw).encode())


@pytest.mark.parametrize("key", ["01", "+1", " 1", "1_0", "x", "", "1.0", "９"])
def test_integer_keys_must_be_canonical(key: str) -> None:
    raw = json.loads(encode(Announce(generation=Generation(number=1, ranks=(1,), donors={5: 0}), reason="")))
    raw["generation"]["donors"] = {key: 0}
    with pytest.raises(WireError):
        decode(json.dumps(raw).encode())


def test_random_input_yields_a_message_or_wire_error() -> None:
    rng = random.Random(20261130)
    seeds = [
        encode(Hello(version=1, token="t", worker=3, pid=44, role="control")),
        encode(
            Welcome(job="j", world_size=4, record_bytes=4096, orphan_timeout_s=5.0, advertise="127.0.0.1")
        ),
        encode(Announce(generation=Generation(number=2, ranks=(0, 9), donors={4: 1}), reason="why")),
        encode(RecoveryPlan(target=1, lineage=Lineage(), courses={1: Course.KEEP}, reason="")),
        encode(WorkerSuspected(worker=1, reason="", evidence={"a": [1, {"b": None}]})),
    ]
    pieces = [
        b'"',
        b"{",
        b"}",
        b"[",
        b"null",
        b"-1",
        b"1e400",
        b"\\ud800",
        b"\xff",
        b"true",
        b",",
        b":",
        b"0",
    ]
    rejected = 0
    for _ in range(10_000):
        if rng.random() < 0.2:
            data = rng.randbytes(rng.randrange(60))
        else:
            text = bytearray(rng.choice(seeds))
            for _ in range(rng.randrange(1, 5)):
                start = rng.randrange(len(text))
                text[start : start + rng.randrange(4)] = rng.choice(pieces)
            data = bytes(text)
        try:
            decode(data)
        except WireError:
            rejected += 1
    assert rejected > 5_000
