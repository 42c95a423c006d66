"""Inject faults around the commit barrier, and check that no survivor waits for the vote before it restarts."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from pathlib import Path

from tests.integration.jobs import without_waits
from tests.transparent.harness.checks import assert_continues
from tests.transparent.harness.job import JobDescription
from tests.transparent.harness.outcome import Outcome
from tests.transparent.harness.plan import Kill
from tests.transparent.harness.runs import run_protected, shared_baseline

ROLLS_EARLY = "applies its update before the vote"


def in_barrier(step: int, *ranks: int) -> list[str]:
    """Return the faults that keep these ranks in the barrier of `step`, while the others pass it."""
    return [f"rank={rank},step={step},at=gate,kind=miss" for rank in ranks]


def count_in_logs(outcome: Outcome, text: str) -> int:
    return sum(log.read_text().count(text) for log in outcome.folder.rglob("worker-*.stderr"))


def restarted_ranks(outcome: Outcome) -> list[list[int]]:
    """Return the ranks that restarted in place, for each incident."""
    return [sorted(incident.get("restarted_in_place", ())) for incident in outcome.incidents]


def check_early_restarts(
    folder: Path, job: JobDescription, kills: Sequence[Kill] = (), faults: Sequence[str] = ()
) -> Outcome:
    """Assert that the job equals its baseline, loses no step, and restarts ranks only during a warm-up."""
    baseline = shared_baseline(folder / "baseline", job)
    job = dataclasses.replace(
        job,
        environment={**job.environment, "KEEPSTEP_FAULTS": json.dumps(without_waits(faults))},
        options=(*job.options, "--max-restarts", "20"),
    )
    outcome = run_protected(folder / "protected", job, kills)
    assert_continues(baseline, outcome)
    deaths = len(kills) + sum("kind=miss" not in fault for fault in faults)
    assert [incident["steps_lost"] for incident in outcome.incidents] == [0] * deaths, outcome.describe()
    restarts = sum(map(len, restarted_ranks(outcome)))
    assert count_in_logs(outcome, "does not wait for the warm-up") == restarts, outcome.describe()
    return outcome


def check_mirrored_barrier(folder: Path, job: JobDescription) -> None:
    """Kill rank 1 of two before it logs its gradients, before its update, and after it. Rank 0 is in the barrier."""
    faults = [*in_barrier(9, 0), "rank=1,step=9,at=after_gate"]
    faults += [*in_barrier(13, 0), "rank=1,step=14,at=between"]
    outcome = check_early_restarts(folder, job, [Kill(5, at="reduced")], faults)
    assert restarted_ranks(outcome) == [[0], [0], [0]], outcome.describe()


def check_replicated_barrier(folder: Path, job: JobDescription) -> list[list[int]]:
    """Kill a rank of a 2x2 mesh while all, and then one, of the others are in the barrier. Returns who restarted."""
    faults = [*in_barrier(9, 0, 2, 3), "rank=1,step=9,at=after_gate"]
    faults += [*in_barrier(13, 0), "rank=3,step=14,at=backward"]
    outcome = check_early_restarts(folder, job, [Kill(5, at="reduced")], faults)
    assert count_in_logs(outcome, ROLLS_EARLY) == 1, outcome.describe()
    return restarted_ranks(outcome)


def check_other_points(folder: Path, job: JobDescription) -> None:
    """Kill rank 1 at each point of a step at which it depends on timing where the survivors are."""
    places = ("forward", "backward", "gate", "update", "between")
    faults = [f"rank=1,step={5 + 4 * index},at={place}" for index, place in enumerate(places)]
    check_early_restarts(folder, job, faults=faults)
