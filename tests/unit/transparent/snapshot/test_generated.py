"""A restored script equals an undisturbed one, or the state that it lacks is reported."""

import json
import subprocess
import sys

import pytest

from tests.support.generated.scripts import SETUP, Piece
from tests.support.lanes import ROOT

pytestmark = pytest.mark.slow


def held_in(place):
    return Piece("list", place, "same object", "attribute", made=(1,), shared=(3,))


def alone(kind):
    return Piece(kind, "variable", "same object", "attribute")


def taken_later(kind, place, sharing="same object", made=SETUP):
    """Nothing changes until both failures are over."""
    return Piece(kind, place, sharing, "attribute", made=(made,), shared=(3,), changed=(8,))


# A report would pass in a random script. Each of these must be restored.
RESTORED = {
    "libraries": [
        taken_later("list", "library global"),
        taken_later("text buffer", "library class attribute"),
        taken_later("slots", "library singleton"),
        Piece("generator", "library global", "same object", "attribute"),
        Piece("generator", "attribute", "weak reference", "library list"),
        Piece("count", "library global", "same object", "library class attribute"),
        taken_later("numpy", "library global", "from_numpy"),
        taken_later("tensor", "library global", "tensor slice"),
        Piece("bytearray", "attribute", "numpy over a buffer", "library global", changed=(8,)),
        Piece("cycle", "library global", "same object", "global"),
        taken_later("local class", "library class attribute")._replace(shared=(7,), changed=(2,)),
        Piece("changing class", "global", "same object", "library list"),
        held_in("library's cached result"),
    ],
    "pools": [
        taken_later("list", "part of a record"),
        taken_later("tensor", "item of a large list"),
        taken_later("bytearray", "part of a new record", made=2),
        taken_later("sentinels", "part of a new record", made=2),
        taken_later("records", "variable", "longer copy", made=2),
        taken_later("repeated records", "variable", made=2),
        taken_later("records with a common part", "variable", made=2),
        Piece("dict", "attribute", "built-in method", "new large list", shared=(3,), changed=(8,)),
        alone("table by address"),
        alone("copied part of a record"),
    ],
    "code": [
        Piece("list", "item", "bound method", "special class attribute", made=(1,), shared=(1,)),
        alone("closure from a file"),
        alone("closure from exec"),
        alone("uncompiled closure"),
        alone("differentiated closure"),
        alone("library's local class"),
        held_in("global of a loaded file"),
        held_in("class of a loaded file"),
        held_in("module by hand"),
    ],
    "names": [
        held_in("special global"),
        held_in("special class attribute"),
        held_in("enum attribute"),
        held_in("handler attribute"),
        Piece("tensor", "global by name", "same object", "attribute", made=(1,), shared=(3,)),
    ],
}


def results_of(*options):
    command = [sys.executable, "-m", "tests.support.generated", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=550)
    results = [json.loads(line) for line in done.stdout.splitlines()]
    assert done.returncode == 0, ([row for row in results if row["result"] != "equal"], done.stderr)
    return results


@pytest.mark.timeout(600)
@pytest.mark.parametrize("scripts", [12, pytest.param(60, marks=pytest.mark.extended)])
def test_random_scripts_are_equal_or_reported(scripts):
    results = results_of("--scripts", str(scripts))
    assert sum(row["result"] == "equal" for row in results) >= scripts * 11 // 12, results


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_warm_up_finds_a_class_that_only_a_library_held_in_the_setup():
    """A class cannot be built, and at its first step the replacement reaches its own only through the library."""
    pieces = [
        taken_later("local class", "library class attribute")._replace(changed=(2,)),
        taken_later("local class", "library global")._replace(changed=(2,)),
        taken_later("library's local class", "library singleton")._replace(changed=(1,)),
    ]
    results = results_of("--pieces", json.dumps(pieces), "--commits", "20")
    assert [row["result"] for row in results] == ["equal"] * len(pieces), results


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_shared_state_is_restored():
    pieces = [piece for group in RESTORED.values() for piece in group]
    results = results_of("--pieces", json.dumps(pieces))
    assert len(results) == len(pieces)
    assert [row for row in results if row["result"] != "equal"] == []
