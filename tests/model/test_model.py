"""Model-check the production state machines in small worlds. `python -m tests.model --full` adds larger ones."""

from __future__ import annotations

import functools

import pytest

from tests.model.explore import SearchResult, explore, replay
from tests.model.suites import SUITES
from tests.model.traces import load_trace


def mutants(*, slow: bool) -> list[tuple[str, str]]:
    return [(key, name) for key in SUITES for name, one in SUITES[key].mutants.items() if one.slow == slow]


@functools.cache
def search(suite: str, world: object) -> SearchResult:
    return explore(SUITES[suite].model(world))


@pytest.mark.parametrize(("suite", "name"), [(key, name) for key in SUITES for name in SUITES[key].quick])
def test_invariants_hold_in_every_state(suite: str, name: str) -> None:
    found = search(suite, SUITES[suite].quick[name])
    assert not found.violation, f"{name}: {found}"
    assert found.goals > 0


@pytest.mark.extended
@pytest.mark.timeout(600)  # the longest search takes a minute on a core of its own
@pytest.mark.parametrize(("suite", "name"), mutants(slow=False))
def test_mutant_violates_an_invariant_that_the_original_satisfies(suite: str, name: str) -> None:
    mutant = SUITES[suite].mutants[name]
    found = explore(SUITES[suite].mutated(name))
    assert mutant.expected in found.violation, f"without {name}: {found}"
    assert found.trace, "a violation must come with a counterexample"
    original = search(suite, mutant.world)
    assert not original.violation, f"with {name}: {original}"


@pytest.mark.parametrize(("suite", "name"), mutants(slow=True))
def test_saved_trace_violates_an_invariant_only_in_the_mutant(suite: str, name: str) -> None:
    """Replay the saved counterexample, because a full search takes up to a minute."""
    mutant, trace = SUITES[suite].mutants[name], load_trace(name)
    _, violation = replay(SUITES[suite].mutated(name), trace)
    assert mutant.expected in violation, f"regenerate the trace: python -m tests.model --save-traces '{name}'"
    original = SUITES[suite].model(mutant.world)
    states, violation = replay(original, trace)
    assert not violation, f"with {name}: {violation}"
    for state in states:
        onwards = explore(original, start=state)
        assert not onwards.violation, f"with {name}, continuing from the trace: {onwards}"


def test_names_are_unique() -> None:
    names = [name for suite in SUITES.values() for name in (*suite.quick, *suite.full, *suite.mutants)]
    assert len(names) == len(set(names))
