"""Model-check transparent mode: the production state machine and planners, with a model of the driver.

`python -m tests.model --full` also checks the larger worlds.
"""

from __future__ import annotations

import functools

import pytest

from tests.model.explore import SearchResult, explore
from tests.model.transparent.model import TransparentModel
from tests.model.transparent.world import World
from tests.model.transparent.worlds import MUTANTS, QUICK


@functools.cache
def search(world: World) -> SearchResult:
    return explore(TransparentModel(world))


@pytest.mark.parametrize("name", QUICK)
def test_invariants_hold_in_every_state(name: str) -> None:
    found = search(QUICK[name])
    assert not found.violation, f"{name}: {found}"
    assert found.goals > 0


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_violates_an_invariant_that_the_original_satisfies(name: str) -> None:
    mutant = MUTANTS[name]
    found = explore(TransparentModel(mutant.world, mutant.rules))
    assert mutant.expected in found.violation, f"without {name}: {found}"
    assert found.trace, "a violation must come with a counterexample"
    original = search(mutant.world)
    assert not original.violation, f"with {name}: {original}"
