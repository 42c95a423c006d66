"""Compares the results of a place with those under torchrun."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tests.suites.catalog import AcceptedDifference, Place, Suite, source_of


class Outcome(enum.StrEnum):
    """From best to worst."""

    PASSED = "passed"
    SKIPPED = "skipped"
    NOT_RUN = "not run"
    FAILED = "failed"


class Result(NamedTuple):
    outcome: Outcome
    text: str = ""


def passed(results: Mapping[str, Result]) -> list[str]:
    return [name for name, result in results.items() if result.outcome is Outcome.PASSED]


def shortfalls(suite: Suite, results: Mapping[str, Result]) -> list[str]:
    """Describe each source of which suspiciously few tests have passed."""
    counts = Counter(map(source_of, passed(results)))
    return [
        f"only {counts[source]} tests of {source} have passed, and at least {minimum} must"
        for source, minimum in suite.minimums.items()
        if counts[source] < minimum
    ]


def differences(
    place: Place, results: Mapping[str, Result], accepted: Sequence[AcceptedDifference]
) -> list[str]:
    """Describe each difference that is not accepted. `results` are those of tests that pass under torchrun."""
    return [
        f"{name} passes under torchrun, but here: {result.outcome}\n{result.text}"
        for name, result in results.items()
        if result.outcome is not Outcome.PASSED and not any(entry.covers(place, name) for entry in accepted)
    ]


def outdated(
    place: Place, results: Mapping[str, Result], accepted: Sequence[AcceptedDifference]
) -> list[str]:
    """Describe each accepted difference that has gone, because its entry would hide its return."""
    return [
        f"all tests of this accepted difference pass, so remove it: {entry.reason}"
        for entry in accepted
        if {result.outcome for name, result in results.items() if entry.covers(place, name)}
        == {Outcome.PASSED}
    ]
