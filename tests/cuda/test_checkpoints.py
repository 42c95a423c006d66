"""Checkpoints of GPU state: saved in the background, saved by a survivor, and loaded onto the device."""

from pathlib import Path

import pytest

from keepstep.ledger.checkpoints import list_checkpoints
from tests.cuda.lane import Lane
from tests.integration import jobs
from tests.integration.resized_jobs import SCRIPT, by_hand, reported
from tests.support.checkpoints import assert_continues

pytestmark = pytest.mark.timeout(400)

PROGRAM = (str(jobs.SCRIPT.with_name("checkpointed.py")), "ddp", "fsdp", "--backend", "auto", "--until", "10")


def test_job_resumes_from_its_own_checkpoint_and_from_a_survivors(lane: Lane, tmp_path: Path) -> None:
    saving = ["--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every"]
    first = lane.run(PROGRAM, extra=["--until", "4"], options=[*saving, "3steps"])
    assert first.status == 0, first.output
    giving_up = [*saving, "1h", "--max-restarts", "0", "--spare-timeout", "1s"]
    second = lane.run(
        PROGRAM, options=giving_up, env=jobs.OTHER_ARGUMENTS, faults=["rank=1,step=8,at=backward"]
    )
    assert [entry.step for entry in list_checkpoints(tmp_path / "saved")] == [8, 3], second.output
    third = lane.run(PROGRAM, options=[*saving, "1h"], env=jobs.OTHER_ARGUMENTS)
    assert third.status == 0, third.output
    runs = [job.reports for job in (first, second, third)]
    assert_continues(lane.baseline(PROGRAM, 2).reports, runs, [0, 3, 8])


def test_shards_and_device_generators_load_on_more_ranks(lane: Lane, tmp_path: Path) -> None:
    arguments = ("ddp", "fsdp", "--global-batch", "10", "--backend", "cpu:gloo,cuda:nccl")
    saving = ["--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "3steps"]
    runs = []
    for ranks, until in [(2, 4), (3, 6)]:
        job = lane.run(
            (SCRIPT, *arguments),
            ranks=ranks,
            extra=["--until", str(until)],
            options=saving,
            env=jobs.OTHER_ARGUMENTS,
        )
        assert job.status == 0, job.output
        runs.append(job.reports)
    phases = [(2, 3), (3, 6)]
    assert reported(runs, phases) == by_hand(tmp_path / "plain", arguments, phases)
