"""The rules of the input policy hold for every combination of facts and guesses."""

import itertools

import pytest

from keepstep.core.worker.input_policy import FileChange, InputFacts, InputGuesses, InputOutcome, decide_input


def flags(count):
    return itertools.product((False, True), repeat=count)


def decisions(change):
    for values in flags(len(InputFacts._fields) - 1):
        facts = InputFacts(change, *values)
        for guesses in map(InputGuesses._make, flags(len(InputGuesses._fields))):
            yield facts, guesses, decide_input(facts, guesses)


@pytest.mark.parametrize("change", list(FileChange))
def test_change_goes_unmentioned_only_if_the_ranks_version_is_supplied(change):
    for facts, _, decision in decisions(change):
        assert (decision.outcome is InputOutcome.UNCHANGED) == (change is FileChange.NONE)
        if decision.outcome is InputOutcome.SUPPLY:
            assert facts.can_supply
            assert facts.is_held or not (facts.is_imported_by_children or facts.has_lost_directory)


@pytest.mark.parametrize("change", [FileChange.CHANGED, FileChange.MISSING])
def test_held_file_is_supplied_if_the_agent_keeps_it(change):
    for facts, guesses, decision in decisions(change):
        if facts.is_held and facts.can_supply and not (guesses.is_volatile or guesses.has_newer_checkpoint):
            assert decision.outcome is InputOutcome.SUPPLY


def test_replaced_held_file_leaves_a_recovery_exact_only_if_it_is_supplied():
    for facts, _, decision in decisions(FileChange.CHANGED):
        if facts.is_held and decision.outcome is not InputOutcome.SUPPLY:
            assert decision.outcome is InputOutcome.REPORT or decision.is_unverified


@pytest.mark.parametrize("change", [FileChange.CHANGED, FileChange.MISSING])
def test_guess_that_averts_a_report_leaves_the_recovery_unverified(change):
    for facts, _, decision in decisions(change):
        is_averted = decide_input(facts, InputGuesses()).outcome is InputOutcome.REPORT
        if is_averted and decision.outcome is InputOutcome.READ_AFRESH:
            assert decision.is_unverified
