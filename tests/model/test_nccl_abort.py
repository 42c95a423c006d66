"""Breaking a condition of `core/worker/nccl_abort.py` must violate an invariant of the model with one queue."""

from __future__ import annotations

import pytest

from keepstep.core.worker import nccl_abort
from tests.model.explore import explore
from tests.model.mirrors.one_queue import OneQueueModel, OneQueueRules
from tests.model.mirrors.worlds import QUICK
from tests.model.transparent.mutation import mutant_names, mutated

# These are quick worlds, so `test_model.py` shows that the original satisfies all invariants in them.
CRASH = "one queue: a crash"
SPURIOUS = "one queue: a spurious failure"
NO_CHECKSUMS = "one queue: no checksums, a crash"
DAMAGE = "one queue: forced migration, damage"

ABORTED = "output of an aborted collective"
NEEDLESS_HOLD = "although no garbage can reach it"
NEEDLESS_LOSS = "gives up intact tensors"
DAMAGED_STASH = "stashes damaged tensors"

# The world in which each mutant fails, and its violation.
FAILURES = {
    "is_script_exposed: has_bypassed_log = False": (CRASH, ABORTED),
    "is_script_exposed: has_bypassed_log = True": (CRASH, NEEDLESS_HOLD),
    "is_script_exposed: has_entered_barrier = False": (CRASH, NEEDLESS_HOLD),
    "is_script_exposed: has_entered_barrier = True": (CRASH, ABORTED),
    "consents_without_request: is_exposed = False": (CRASH, "although no GPU is blocked"),
    "have_all_consented: consents >= len(survivors) = False": (CRASH, "training does not resume"),
    "have_all_consented: consents >= len(survivors) = True": (SPURIOUS, ABORTED),
    "why_damaged: matches_checksums is None = False": (NO_CHECKSUMS, NEEDLESS_LOSS),
    "why_damaged: matches_checksums is None = True": (CRASH, NEEDLESS_LOSS),
    "why_damaged: expects_abort = False": (NO_CHECKSUMS, DAMAGED_STASH),
    "why_damaged: expects_abort = True": (NO_CHECKSUMS, NEEDLESS_LOSS),
    "why_damaged: matches_checksums = False": (CRASH, NEEDLESS_LOSS),
    "why_damaged: matches_checksums = True": (DAMAGE, DAMAGED_STASH),
    "after_copy: reason is None = False": (CRASH, NEEDLESS_LOSS),
    "after_copy: reason is None = True": (DAMAGE, "serves damaged tensors"),
}
# `tests/unit/core/worker/test_nccl_abort.py` covers these instead.
NOT_MODELED = (
    # If every rank waits for a request, the consents only come later.
    "consents_without_request: is_exposed = True",
    # The model's script writes no tensor between updates.
    "after_copy: is_offer_valid",
    # The model has no clock. To the other ranks, an exit at a deadline is a crash.
    "while_awaiting_consents: ",
    "after_early_abort: ",
    "after_failed_abort: ",
)


def test_every_condition_in_the_source_is_listed_once() -> None:
    in_source = [name for name in mutant_names(nccl_abort) if not name.startswith(NOT_MODELED)]
    assert sorted(FAILURES) == sorted(in_source), "name a world in which each new mutant fails"


@pytest.mark.extended
@pytest.mark.parametrize("mutant", FAILURES)
def test_broken_condition_violates_an_invariant(mutant: str) -> None:
    world, expected = FAILURES[mutant]
    found = explore(OneQueueModel(QUICK[world], OneQueueRules(nccl_abort=mutated(mutant, nccl_abort))))
    assert expected in found.violation, f"{world}: {found}"
