"""The comparison of a repeated step, and what an incident makes of it."""

import math

import pytest

from keepstep.client.views.incident import format_incident
from keepstep.core.events import Resumed
from keepstep.core.job.batching import merge_events
from keepstep.core.repeated_step import (
    SiteValue,
    StepComparison,
    StepValues,
    compare_attempts,
    summarize_comparisons,
)
from keepstep.core.state.incident import EXCEPTION, NAN, Incident, Victim
from keepstep.core.state.incident_text import format_outcome
from keepstep.ledger.incidents import IncidentIndex, resumed_inexactly
from keepstep.wire import codec
from tests.unit.core.job.protection.test_verification import closed_incident, is_resolved, verified
from tests.unit.core.transparent_job import kill_rank

EQUAL = StepComparison(batches_differ=False, loss_difference=0.0)
DIFFERENT = StepComparison(loss_difference=0.25)


def values(*losses, batches=(), site=0, **fields):
    return StepValues(
        losses=[SiteValue(site, loss) for loss in losses],
        batches=[SiteValue(site, batch) for batch in batches],
        **fields,
    )


CASES = {
    "partial step": (values(1.0, batches=[7]), values(1.0, 9.0, batches=[7, 8]), "equal"),
    "not arrived": (values(math.nan, 2.0), values(1.0, 2.0), "equal"),
    "overflow": (values(math.inf), values(1.0), "none"),
    "graph replay": (values(), values(1.0), "none"),
    "other site": (values(1.0, batches=[7]), values(2.0, batches=[8], site=1), "none"),
    "bfloat16": (values(2.0), values(2.03125), "close"),
    "scaled": (values(131072.0), values(131200.0), "close"),
    "near zero": (values(1e-7), values(-1e-7), "close"),
    "below its usual size": (values(0.1, loss_scale=10), values(0.2), "close"),
    "other loss": (values(1.0), values(1.04), "different"),
    "new NaN": (values(1.0), values(math.nan), "different"),
    "other batch": (values(batches=[7]), values(batches=[8]), "different"),
    "other large batch": (values(3.0, batches=[7]), values(3.001, batches=[8]), "different"),
    "unread part": (values(3.0, batches=[7]), values(3.0, batches=[8]), "inconclusive"),
    "noisy gradients": (values(gradients=[1, 1, 1]), values(gradients=[1.1, 0.9, math.inf]), "close"),
    "other gradients": (values(gradients=[1e-9, 0]), values(gradients=[0, 1e-9]), "different"),
}


@pytest.mark.parametrize(("first", "repeated", "expected"), CASES.values(), ids=CASES)
def test_only_a_clear_difference_counts(first, repeated, expected):
    result = compare_attempts(first, repeated)
    assert summarize_comparisons({0: result} if result else {}, trusts_first=True)["result"] == expected


@pytest.mark.parametrize(
    ("result", "is_exact", "counts_as_resolved", "text"),
    [
        (None, True, True, "compared    0 ranks: none has"),
        (EQUAL, True, True, "compared    2 ranks: batches equal on 2, losses equal on 2"),
        (StepComparison(loss_difference=1e-4), False, True, "losses differ by up to 0.01% on 2"),
        (StepComparison(loss_difference=0.01), False, True, "so can state that was not restored"),
        (StepComparison(batches_differ=False), True, True, "compared    2 ranks: batches equal on 2\n"),
        (DIFFERENT, False, False, "losses differ by up to 25% on 2"),
        (StepComparison(batches_differ=True, is_truncated=True), False, False, "2 of 2 (only the first 32"),
    ],
)
def test_incident_of_a_verified_job_follows_its_ranks(result, is_exact, counts_as_resolved, text):
    job = verified()
    kill_rank(job, 1)
    written = len(job.persisted("incident_phase"))
    events = [
        Resumed(worker=worker, generation=1, step=6, comparison=result) for worker in job.generation.ranks
    ]
    job.send(events[0])  # an agent may send a report twice
    job.send(codec.decode(codec.encode(merge_events("", events[:2]))))
    incident = {"state": "closed", **closed_incident(job)}
    assert (incident["bit_exact"], is_resolved(incident)) == (is_exact, counts_as_resolved)
    assert text in format_incident(incident)
    assert format_outcome(incident).endswith(", exact") == is_exact
    assert len(job.persisted("incident_phase")) == written


def indexed(*results, resolution="rebuilt", cause="death", **fields):
    """Return an unverified job's incident as the status has it."""
    incident = Incident(
        number=1, cause=cause, reason="", opened_s=0, first_evidence_s=0, unverified="no drill", **fields
    )
    index = IncidentIndex()
    index.add("incident", incident.body(), 0)
    for result in results:
        incident.record_comparison(0, result)
    incident.close(1, resolution)
    incident.judge_comparisons()
    index.add("incident_closed", incident.body(), 1)
    return index.get(1)


def test_new_samples_of_one_rank_explain_the_differences_of_all():
    incident = indexed(DIFFERENT, compared_ranks={1: StepComparison(has_new_samples=True)})
    assert not resumed_inexactly(incident) and "0 ranks: an inference engine" in format_incident(incident)


def test_agreement_does_not_verify():
    incident = indexed(EQUAL)
    assert not incident["bit_exact"] and incident["unverified"] == "no drill"


@pytest.mark.parametrize("results", [(DIFFERENT, EQUAL), (EQUAL, DIFFERENT)])
def test_any_difference_makes_an_unverified_incident_inexact(results):
    assert resumed_inexactly(indexed(*results))


@pytest.mark.parametrize(
    "fields",
    [
        {"cause": EXCEPTION},
        {"cause": "complaint"},
        {"evidence": {NAN: {}}},
        {"victims": [Victim(worker=1, rank=1, node="a", cause="hardware", reason="")]},
    ],
)
def test_first_attempt_that_may_be_corrupt_proves_nothing(fields):
    incident = indexed(DIFFERENT, **fields)
    assert not resumed_inexactly(incident) and "the fault may have changed" in incident["unverified"]


@pytest.mark.parametrize("resolution", ["rollback", "moved"])
def test_incident_without_a_repeated_step_has_no_comparison(resolution):
    incident = indexed(resolution=resolution)
    assert "compared" not in format_outcome(incident) + format_incident(incident)
