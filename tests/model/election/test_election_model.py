"""Model-check the production election. `python -m tests.model --full` also checks the larger worlds."""

from __future__ import annotations

import pytest

from tests.model.election.model import ElectionModel
from tests.model.election.worlds import MUTANTS, QUICK
from tests.model.explore import explore


@pytest.mark.parametrize("name", QUICK)
def test_no_interleaving_elects_two_controllers_or_loses_an_entry(name):
    found = explore(ElectionModel(QUICK[name]))
    assert not found.violation, f"{name}: {found}"
    assert found.goals > 0


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_violates_an_invariant_that_the_original_satisfies(name):
    mutant = MUTANTS[name]
    found = explore(ElectionModel(mutant.world, mutant.rules))
    assert mutant.expected in found.violation, f"without {name}: {found}"
    original = explore(ElectionModel(mutant.world))
    assert not original.violation, f"with {name}: {original}"
