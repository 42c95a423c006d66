"""Model-check the production WorkerMachine, recovery planner and rank maps in small worlds.

`python -m tests.model --full` also checks the larger worlds.
"""

from __future__ import annotations

import pytest

from tests.model.explore import explore, replay
from tests.model.model import Model
from tests.model.traces import load_trace
from tests.model.worlds import FULL, MUTANTS, QUICK, SLOW_MUTANTS


@pytest.mark.parametrize("name", QUICK)
def test_invariants_hold_in_every_state(name: str) -> None:
    found = explore(Model(QUICK[name]))
    assert not found.violation, f"{name}: {found}"
    assert found.goals > 0


@pytest.mark.parametrize("name", [name for name in MUTANTS if name not in SLOW_MUTANTS])
def test_mutant_violates_an_invariant_that_the_original_satisfies(name: str) -> None:
    mutant = MUTANTS[name]
    found = explore(Model(mutant.world, **mutant.options))
    assert mutant.expected in found.violation, f"without {name}: {found}"
    assert found.trace, "a violation must come with a counterexample"
    original = explore(Model(mutant.world))
    assert not original.violation, f"with {name}: {original}"


@pytest.mark.parametrize("name", sorted(SLOW_MUTANTS))
def test_saved_trace_violates_an_invariant_only_in_the_mutant(name: str) -> None:
    """Replay the saved counterexample, because a full search takes up to a minute."""
    mutant, trace = MUTANTS[name], load_trace(name)
    _, violation = replay(Model(mutant.world, **mutant.options), trace)
    assert mutant.expected in violation, f"regenerate the trace: python -m tests.model --save-traces '{name}'"
    states, violation = replay(Model(mutant.world), trace)
    assert not violation, f"with {name}: {violation}"
    for state in states:
        onwards = explore(Model(mutant.world), start=state)
        assert not onwards.violation, f"with {name}, continuing from the trace: {onwards}"


def test_world_names_are_unique_and_slow_mutants_exist() -> None:
    assert not set(QUICK) & set(FULL)
    assert set(MUTANTS) >= SLOW_MUTANTS
