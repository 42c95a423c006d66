"""The stored form of a rank's `History`, which checkpoints of all releases hold."""

import dataclasses
import json

import pytest

from keepstep.transparent.sandbox.history import History

STORED = b'[1,2,[3,8],["made"],"host",["log"],[[4,5]],[6,9],[7],"record"]'
HISTORY = History(
    started_ns=1,
    first_commit_ns=2,
    preceding=frozenset({8, 3}),
    directories=("made",),
    host="host",
    written=("log",),
    pauses=((4, 5),),
    found=frozenset({9, 6}),
    missed=frozenset({7}),
    inputs="record",
)


def first_fields(count):
    return json.dumps(json.loads(STORED)[:count]).encode()


def test_stored_form_is_that_of_the_releases():
    assert HISTORY.encode() == STORED
    assert History.decode(STORED) == HISTORY


@pytest.mark.parametrize(
    ("count", "defaults"),
    [(7, {"found": frozenset(), "missed": frozenset(), "inputs": ""}), (9, {"inputs": ""})],
    ids=["0.2.0", "0.4.0"],
)
def test_fields_that_an_earlier_release_lacks_are_empty(count, defaults):
    assert History.decode(first_fields(count)) == dataclasses.replace(HISTORY, **defaults)


def test_history_without_a_required_field_is_rejected():
    with pytest.raises(ValueError, match="only 6 fields"):
        History.decode(first_fields(6))
