"""Incidents are described without design terms, and are called exact only if that is known."""

import pytest

from keepstep.core.actions import Log
from keepstep.core.events import SignalSeen, StateReceived
from keepstep.core.policy.engine import describe
from keepstep.core.state.incident_text import (
    WHOLE_NODE_PREFIX,
    exactness,
    incident_title,
    plain_reason,
    why_not_exact,
)
from tests.unit.core.harness import training
from tests.unit.core.job.scheduling.test_migration import prepare, ready, vote

HOT_GPU = SignalSeen(
    node="n1",
    source="nvml",
    severity="warn",
    kind="temperature",
    value=91,
    limit=90,
    device="gpu3",
    detail="hot",
)


def console_lines(job, since):
    """Return what the default console shows of the actions from index `since` on."""
    lines = [action for action in job.past[since:] if isinstance(action, Log)]
    return [text for line in lines if (text := line.text if line.brief is None else line.brief)]


@pytest.mark.parametrize(
    ("fields", "word", "why"),
    [
        ({"bit_exact": True}, "exact", None),
        ({"bit_exact": False, "unverified": "no drill"}, "exactness unverified", "no drill"),
        ({"bit_exact": False, "inexact_reason": "a file"}, "not exact", "a file"),
        ({"bit_exact": False}, "not exact", None),
        ({}, "exactness unverified", None),
        ({"bit_exact": False, "resolution": "rollback"}, "exactness unverified", None),
        ({"bit_exact": True, "resolution": "unresolved", "unverified": "no drill"}, None, None),
        ({"bit_exact": True, "state": "open"}, None, None),
    ],
)
def test_exactness_claims_only_what_is_known(fields, word, why):
    incident = {"state": "closed", "resolution": "rebuilt", **fields}
    assert (exactness(incident), why_not_exact(incident)) == (word, why)


def test_reason_keeps_the_scripts_own_words():
    stored = "rank 1: worker 4 raised ValueError: worker 2 (generation 3) at step 7 (generation 1)"
    assert plain_reason(stored) == "rank 1 raised ValueError: worker 2 (generation 3) at step 7"


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        (f"heat-rule: {describe(HOT_GPU)} (the GPU is too hot)", "the GPU is too hot (gpu3 of n1)"),
        (f"heat-rule: {describe(HOT_GPU)}", "temperature 91 (limit 90) on gpu3 of n1"),
        ("ticket 12: a loud fan (urgent)", "ticket 12: a loud fan (urgent)"),
    ],
)
def test_migration_is_titled_by_its_ranks_and_a_plain_reason(stored, shown):
    moves = [{"rank": 3, "reason": stored}, {"rank": 2, "reason": WHOLE_NODE_PREFIX + stored}]
    incident = {"cause": "migration", "evidence": {"moves": moves}}
    assert incident_title(incident) == f"ranks 2-3 migrate: {shown}"


def test_failure_during_a_migration_gives_the_title():
    incident = {"cause": "death", "reason": "rank 1: worker 1 died", "evidence": {"moves": [{}]}}
    assert incident_title(incident) == "rank 1 died"


def test_migration_takes_two_lines_on_the_console():
    job = training(spares=1)
    since = len(job.past)
    ready(job, prepare(job, 1))
    for worker in (0, 1, 2, 3):
        vote(job, worker)
    job.send(StateReceived(worker=3, generation=1, transfer_s=0.5, bytes=17_400, sources=(1,)))
    job.resume_all(7)
    begun, result = console_lines(job, since)
    assert begun == "migrating rank 1: hot"
    assert result.startswith("incident 1: migrated in ") and result.endswith(
        "0 steps lost, 0 recomputed, exact"
    )
