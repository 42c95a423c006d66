"""Model-check mirrors in both modes, with the production state machine and recovery planner.

`python -m tests.model --full` also checks the larger worlds.
"""

from __future__ import annotations

import functools

import pytest

from tests.model.explore import SearchResult, explore, replay
from tests.model.mirrors.worlds import MUTANTS, QUICK, SLOW_MUTANTS, AnyWorld, model_of
from tests.model.traces import load_trace


@functools.cache
def search(world: AnyWorld) -> SearchResult:
    return explore(model_of(world))


@pytest.mark.parametrize("name", QUICK)
def test_invariants_hold_in_every_state(name: str) -> None:
    found = search(QUICK[name])
    assert not found.violation, f"{name}: {found}"
    assert found.goals > 0


@pytest.mark.parametrize("name", [name for name in MUTANTS if name not in SLOW_MUTANTS])
def test_mutant_violates_an_invariant_that_the_original_satisfies(name: str) -> None:
    mutant = MUTANTS[name]
    found = explore(model_of(mutant.world, **mutant.options))
    assert mutant.expected in found.violation, f"without {name}: {found}"
    assert found.trace, "a violation must come with a counterexample"
    original = search(mutant.world)
    assert not original.violation, f"with {name}: {original}"


@pytest.mark.parametrize("name", sorted(SLOW_MUTANTS))
def test_saved_trace_violates_an_invariant_only_in_the_mutant(name: str) -> None:
    mutant, trace = MUTANTS[name], load_trace(name)
    _, violation = replay(model_of(mutant.world, **mutant.options), trace)
    assert mutant.expected in violation, f"regenerate the trace: python -m tests.model --save-traces '{name}'"
    states, violation = replay(model_of(mutant.world), trace)
    assert not violation, f"with {name}: {violation}"
    for state in states:
        onwards = explore(model_of(mutant.world), start=state)
        assert not onwards.violation, f"with {name}, continuing from the trace: {onwards}"
