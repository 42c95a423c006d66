"""Decides whether the tests catch a mutant."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from tests.mutation.mutants import Mutant
from tests.mutation.workspace import Workspace

MAX_UNRELIABLE_TESTS = 5


class Outcome(StrEnum):
    CAUGHT = "caught"
    SURVIVED = "survived"
    TIMED_OUT = "timed out"
    UNDECIDED = "undecided"


@dataclass(frozen=True)
class TrialResult:
    outcome: Outcome
    evidence: str
    unreliable: Sequence[str]  # the tests that failed for another reason than the mutation


def try_mutant(workspace: Workspace, mutant: Mutant, files: Sequence[str]) -> TrialResult:
    """Run `files` until a test fails because of `mutant`.

    A test may also fail because it is broken, or because the machine is busy. So a failure counts only if the
    test then passes without the mutation, and fails with it again.
    """
    passed: set[str] = set()
    unreliable: list[str] = []
    while files and len(unreliable) < MAX_UNRELIABLE_TESTS:
        run = workspace.run(files, mutant, omitted={*passed, *unreliable})
        passed |= run.passed
        test = run.stopped_at
        if test is None:
            return TrialResult(Outcome.SURVIVED, f"{len(passed)} tests passed", unreliable)
        if run.timed_out:
            return TrialResult(Outcome.TIMED_OUT, test, unreliable)
        control = workspace.run([test], None)
        if control.passed and control.stopped_at is None:
            repeated = workspace.run([test], mutant)
            if repeated.stopped_at is not None:
                return TrialResult(
                    Outcome.TIMED_OUT if repeated.timed_out else Outcome.CAUGHT, test, unreliable
                )
        unreliable.append(test)
        files = [file for file in files if file != test]  # a whole file fails if it cannot be imported
    return TrialResult(Outcome.UNDECIDED, "too many tests fail for other reasons", unreliable)
