"""Parsing and formatting of fault specifications."""

from __future__ import annotations

import pytest

from keepstep.core.faults import Fault, fault_from_mapping, parse_fault


@pytest.mark.parametrize(
    "text",
    [
        "rank=2,step=7,at=backward",
        "rank=0,step=0,at=random",
        "rank=1,step=3,at=gate,kind=stop",
        "rank=1,step=3,at=backward,wait=no",
    ],
)
def test_fault_round_trips(text: str) -> None:
    assert str(parse_fault(text)) == text


def test_place_and_kind_have_defaults() -> None:
    assert parse_fault("rank=2, step=7") == Fault(rank=2, step=7, at="random", kind="kill")
    assert parse_fault("rank=2,step=7", kind="stop").kind == "stop"
    assert fault_from_mapping({"rank": 2, "step": 7, "kind": "stop"}).kind == "stop"
    assert parse_fault("rank=2,step=7").wait and parse_fault("rank=2,step=7,wait=yes").wait


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("rank=2", "step is missing"),
        ("step=2", "rank is missing"),
        ("rank=-1,step=2", "rank must be a whole number"),
        ("rank=1,step=x", "step must be a whole number"),
        ("rank=1,step=2,at=lunch", "not a position in a step"),
        ("rank=1,step=2,kind=maim", "not a fault kind"),
        ("rank=1,step=2,at=update,kind=miss", "requires at=gate"),
        ("rank=1,step=2,rank=3", "given twice"),
        ("rank=1,step=2,where=gate", "unknown name 'where'"),
        ("rank=1,step=2,wait=1", "wait must be yes or no"),
        ("rank=1,step=2,kind=stop,wait=no", "applies only to a kill"),
        ("rank", "not NAME=VALUE"),
        ("", "not NAME=VALUE"),
    ],
)
def test_invalid_fault_is_rejected_with_a_message(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_fault(text)
