"""Shuffled streams continue from saved copies of their buffers, and are exact without them."""

import dataclasses
import json
import signal

import pytest

from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    check,
    run_protected,
    shared_baseline,
)
from tests.transparent.harness.commands import command
from tests.transparent.harness.drills import BACK_TO_BACK, Drills, drill_results

ROWS = {
    f"rows-{part}.jsonl": "".join(json.dumps({"n": n}) + "\n" for n in range(part, 2000, 2)).encode()
    for part in range(2)
}
# These are prepared at about step 25, after the first batch and long before any failure.
EARLY_LINES = ("prepared image 150\n", "prepared row 100\n")
NO_DRILLS = ("--drill-interval", "0")


@pytest.fixture
def job_with(tmp_path_factory):
    cache = {"HF_HOME": str(tmp_path_factory.getbasetemp() / "buffered-cache")}
    return lambda **fields: JobDescription(
        "buffered.py", inputs=ROWS, preload=["datasets"], environment=cache, **fields
    )


def logs_of(outcome):
    return "".join(path.read_text() for path in outcome.folder.glob("run*/**/logs/worker-*.stderr"))


def early_reads(outcome):
    """Return how often any rank has prepared an early image and an early row."""
    return [logs_of(outcome).count(line) for line in EARLY_LINES]


def test_recoveries_and_drills_read_only_what_came_after_a_copy(tmp_path, job_with):
    plan = [Kill(100, ranks=(1,)), Kill(104, ranks=(1,)), Drills(140, count=3), Kill(185, ranks=(0,))]
    outcome = check(tmp_path, job_with(arguments=["--forbid-rereading"], options=BACK_TO_BACK), plan)
    assert early_reads(outcome) == [2, 2], outcome.describe()
    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}
    assert outcome.incidents[-1]["bit_exact"], outcome.describe()
    assert "slept at the end" in logs_of(outcome) and "slept while training" not in logs_of(outcome)


def test_copies_survive_the_loss_of_one_node_after_another(tmp_path, job_with):
    plan = [Kill(90, ranks=(1,), node=True), Kill(170, ranks=(0,), node=True)]
    job = job_with(nodes=2, spares=2, options=NO_DRILLS, unverified="drill")
    outcome = check(tmp_path, job, plan)
    assert early_reads(outcome) == [2, 2], outcome.describe()


def test_target_catches_up_from_the_copies_and_makes_its_own(tmp_path, job_with):
    plan = [dataclasses.replace(command("migrate", "--rank", "1"), step=95), Kill(190, ranks=(1,))]
    outcome = check(tmp_path, job_with(options=NO_DRILLS, unverified="drill"), plan)
    assert early_reads(outcome) == [2, 2], outcome.describe()
    assert "to catch up" in outcome.console and "after the switch" not in outcome.console


def test_checkpoints_hold_the_copies(tmp_path, job_with):
    job = job_with(checkpoints=tmp_path / "checkpoints", options=NO_DRILLS, unverified="drill")
    baseline = shared_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [Stop(90, number=signal.SIGTERM)])
    assert len(list(job.checkpoints.glob("*/rank-*.buffer"))) == 4, first.describe()

    # A survivor saves the part of the rank that has no replacement.
    alone = job_with(
        checkpoints=job.checkpoints,
        spares=0,
        options=(*NO_DRILLS, "--max-restarts", "0", "--spare-timeout", "0.1"),
        unverified="drill",
    )
    second = run_protected(tmp_path / "second", alone, [Kill(140, ranks=(1,))], after=first)

    # This rank fails before it has made a copy of its own.
    third = run_protected(tmp_path / "third", job, [Kill(141, ranks=(1,))], after=first)
    assert [early_reads(run) for run in (first, second, third)] == [[2, 2], [0, 0], [0, 0]]
    assert_continues(baseline, first, second, third)


def test_job_without_memory_for_a_buffer_reads_it_again_and_is_exact(tmp_path, job_with):
    job = job_with(options=(*NO_DRILLS, "--mirror-memory", "20M"), unverified="drill")
    outcome = check(tmp_path, job, [Kill(120, ranks=(1,))])
    assert early_reads(outcome) == [3, 2], outcome.describe()  # the rows' buffer is small
    assert "a recovery will read more of a loader's data again" in " ".join(outcome.console.split())
