"""Compare a run with kills against its baseline."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise, zip_longest
from pathlib import Path

from keepstep.core.repeated_step import why_not_bit_exact
from tests.transparent.harness.job import JobDescription
from tests.transparent.harness.outcome import Announcement, Outcome
from tests.transparent.harness.plan import EXIT, OF_REPLACEMENT, STEP, Call, Kill
from tests.transparent.harness.runs import run_protected, shared_baseline

SHOWN_BYTES = 200
# A short job can fail before its first checks have run.
CHECKS_PENDING = ("no drill has passed yet", "no census has passed on every rank yet")


def check(folder: Path, job: JobDescription, plan: Sequence[Kill | Call] = (), *, seed: int = 0) -> Outcome:
    """Run the baseline and then the plan, assert that they are equivalent, and return the second run."""
    baseline = shared_baseline(folder / "baseline", job)
    outcome = run_protected(folder / "protected", job, plan, seed=seed)
    assert_equivalent(baseline, outcome)
    return outcome


def assert_equivalent(baseline: Outcome, outcome: Outcome) -> None:
    """Assert that the whole plan happened, that nothing was lost, and that the results are identical."""
    if outcome.exit_code is None:
        found = [f"the job was still running after {outcome.job.timeout_s:.0f} s"]
    elif outcome.exit_code != baseline.exit_code:
        found = [f"the job exited with code {outcome.exit_code}"]
    else:
        found = [
            *(f"the job ended before {entry}" for entry in outcome.pending),
            *(f"{process} outlived the job" for process in outcome.leftovers),
            *_weight_differences(baseline, outcome),
            *_file_differences(baseline, outcome),
            *recovery_faults(outcome),
            *_false_alarms(outcome),
        ]
    if found:
        raise AssertionError("\n".join([*found, outcome.describe(), "--- in short", *found]))


def assert_continues(baseline: Outcome, *runs: Outcome, calls_per_step: int = 1) -> None:
    """Assert that jobs which resumed from checkpoints saw the baseline's weights, and that the last has its files."""
    last = runs[-1]
    found = [] if last.exit_code == 0 else [f"the last job exited with code {last.exit_code}"]
    for run in runs:
        found += [f"{run.folder.name} ended before {entry}" for entry in run.pending]
        found += [f"{process} outlived {run.folder.name}" for process in run.leftovers]
        found += _false_alarms(run)
    for rank in range(baseline.job.ranks):
        expected = baseline.weights(rank, STEP)
        seen = {(one.step, one.weights) for run in runs for one in run.announcements if _is_step(one, rank)}
        # The further calls of a step follow its commit point.
        if wrong := seen ^ {(-(-call // calls_per_step), weights) for call, weights in enumerate(expected)}:
            found.append(f"the weights of rank {rank} differ or are missing before step {min(wrong)[0]}")
        if not set(baseline.weights(rank, EXIT)) <= set(last.weights(rank, EXIT)):
            found.append(f"the final weights of rank {rank} differ")
    if found := [*found, *_file_differences(baseline, last)]:
        raise AssertionError("\n".join([*found, *(run.describe() for run in runs), "--- in short", *found]))


def _is_step(seen: Announcement, rank: int) -> bool:
    return seen.place == STEP and seen.rank == rank


def _weight_differences(baseline: Outcome, outcome: Outcome) -> Iterator[str]:
    for rank in range(baseline.job.ranks):
        if not baseline.weights(rank, EXIT):
            yield f"rank {rank} of the baseline reported no final weights"
        for place, what in ((STEP, "before step {}"), (EXIT, "at exit (optimizer {}, newest first)")):
            # A replacement repeats the announcements of the segment in which its predecessor died.
            expected, actual = (dict.fromkeys(run.weights(rank, place)) for run in (baseline, outcome))
            first = next(
                (n for n, pair in enumerate(zip_longest(expected, actual)) if len(set(pair)) > 1), None
            )
            if first is not None:
                yield f"the weights of rank {rank} first differ {what.format(first)}"


def _file_differences(baseline: Outcome, outcome: Outcome) -> Iterator[str]:
    expected, actual = baseline.files(), outcome.files()
    for name in sorted(expected.keys() | actual.keys()):
        if name not in actual or name not in expected:
            yield f"output {name} is {'missing' if name in expected else 'unexpected'}"
            continue
        lines = zip_longest(expected[name].split(b"\n"), actual[name].split(b"\n"))
        for number, (ours, theirs) in enumerate(lines, 1):
            if ours != theirs:
                shown = [line and line[:SHOWN_BYTES] for line in (theirs, ours)]
                yield f"output {name}, line {number}: {shown[0]!r} instead of {shown[1]!r}"
                break


def recovery_faults(outcome: Outcome) -> Iterator[str]:
    for rank in range(outcome.job.ranks):
        steps = [one.step for one in outcome.announcements if one.rank == rank and one.place == STEP]
        if back := [pair for pair in pairwise(steps) if pair[1] < pair[0]]:
            yield f"rank {rank} went back from step {back[0][0]} to {back[0][1]}"
    incidents = [one for one in outcome.incidents if one["cause"] != "migration"]
    for one in incidents:
        if one["state"] != "closed" or one["steps_lost"] or one["resolution"] == "rollback":
            yield f"incident {one['number']} is {one['state']}: {one['resolution']}, {one['steps_lost']} steps lost"
        if not {victim["worker"] for victim in one["victims"]} & _killed(outcome):
            yield f"no kill explains incident {one['number']}: {one['reason']}"
    # The death of a replacement may join the open incident, and simultaneous deaths may be noticed separately.
    least = sum(sent.kill.at not in OF_REPLACEMENT for sent in outcome.kills)
    if not least <= len(incidents) <= len(_killed(outcome)):
        yield f"{len(incidents)} incidents were recorded for {len(outcome.kills)} kills"
    # A replacement that crashes is replaced in turn, which could hide a bug.
    for victim in (victim for one in incidents for victim in one["victims"]):
        if victim["worker"] not in _killed(outcome) and victim["cause"] != "restart":
            yield f"worker {victim['worker']} failed without being killed: {victim['reason']}"


def _false_alarms(outcome: Outcome) -> Iterator[str]:
    """Yield Keepstep's unexpected doubts about a run that equals its baseline."""
    reasons = [
        f"the {note['check']} at step {note.get('step')} failed: {note['detail']}"
        for note in outcome.ledger("note")
        if note.get("check") in ("census", "drill", "inputs") and note["outcome"] == "failed"
    ]
    for incident in outcome.incidents:
        if (comparison := incident.get("comparison")) and comparison["result"] not in ("none", "equal"):
            reasons.append(f"incident {incident['number']}: {why_not_bit_exact(comparison)}: {comparison}")
        reason = incident.get("inexact_reason") or incident.get("unverified")
        follows_drills = (
            outcome.incidents_before_drills is not None
            and incident["number"] > outcome.incidents_before_drills
        )
        if reason and (follows_drills or not reason.startswith(CHECKS_PENDING)):
            reasons.append(f"incident {incident['number']} is not labelled bit-exact: {reason}")
    expected = outcome.job.unverified
    yield from (reason for reason in reasons if expected is None or expected not in reason)


def _killed(outcome: Outcome) -> set[int]:
    return {worker for sent in outcome.kills for worker in sent.workers}
