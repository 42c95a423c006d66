"""A model-aware job that resumes with new settings equals one that changes them by hand."""

import json
import time

import pytest

from keepstep.exit_codes import EXIT_USAGE
from keepstep.ledger.checkpoints import list_checkpoints
from tests.integration import jobs
from tests.support.checkpoints import assert_continues

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

OLD, NEW = {"lr": 0.125, "target": 1}, {"lr": 0.03125, "target": 2}
FLAG = "--resume-with-changes"
SAVING = ("--checkpoint-every", "3steps")
CHANGES = (
    "run.json has changed",
    "DECAY was not set and is `0.5`",
    "optimizer.param_groups[0].lr was",
    "weight_decay was 0.0 and is 0.5",
    "scheduler.base_lrs[0] was 0.125 and is 0.03125",
    "values.target was 1 and is 2",
    "own.shift was 2 and is 3",
)


@pytest.mark.parametrize("parallel", ["ddp", "fsdp", "zero"])
def test_new_settings_take_effect_with_the_flag_and_then_stay(tmp_path, monkeypatch, parallel):
    def run(name, *flags, kills=(), env=None):
        starts.append(list_checkpoints(saved)[0].step if starts else 0)
        faults = [f"rank={rank},step={step},at=forward" for rank, step in kills]
        job = jobs.run_job(
            tmp_path / name,
            script,
            ranks=2,
            options=["--checkpoint-dir", str(saved), *flags],
            faults=faults,
            env=env,
        )
        assert (job.status != 0) == ("--max-restarts" in flags), job.output + job.worker_log()
        assert len(job.ledger("incident_closed")) == len(kills), job.output
        return job

    saved, starts = tmp_path / "saved", []
    file = tmp_path / "run.json"
    script = (str(jobs.SCRIPT.with_name("configured.py")), parallel, str(file))
    file.write_text(json.dumps(OLD | {"by_hand": 14}))
    reference = jobs.run_job(tmp_path / "reference", script, ranks=2)

    # The replacement of rank 1 reads the edited file, and must still save the original settings.
    file.write_text(json.dumps(OLD | {"edit": NEW | {"steps": 11}, "steps": 11}))
    first = run("first", *SAVING, kills=[(1, 4)])
    file.write_text(json.dumps(NEW))
    monkeypatch.setenv("DECAY", "0.5")
    refused = jobs.run_job(tmp_path / "refused", script, ranks=2, options=["--checkpoint-dir", str(saved)])
    console = " ".join(refused.output.split())
    assert refused.status == EXIT_USAGE and not refused.reports.lines, refused.output
    assert all(text in console for text in (*CHANGES[:4], f"pass {FLAG}")), refused.output
    warned = run(
        "warned",
        "--no-transparent",
        "--max-restarts",
        "0",
        "--spare-timeout",
        "1s",
        kills=[(1, 14)],
        env=jobs.OTHER_ARGUMENTS,
    )
    changed = run("changed", FLAG, *SAVING, kills=[(0, 19)])
    last = run("last", FLAG)

    for job, heading in ((warned, f"start the job with {FLAG}"), (changed, "no longer the same run")):
        console = " ".join(job.output.split())
        assert {console.count(text) for text in (heading, *CHANGES)} == {1}, job.output
    assert FLAG not in last.output, last.output
    assert_continues(reference.reports, [job.reports for job in (first, warned, changed, last)], starts)


def test_requeued_job_with_a_generated_configuration_resumes_by_itself(tmp_path):
    for job_id in ("4711", "4712"):
        file = tmp_path / f"run-{job_id}.json"
        file.write_text(json.dumps(OLD | {"steps": 5, "name": f"sweep-{job_id}", "created": time.time()}))
        job = jobs.run_job(
            tmp_path / job_id,
            (str(jobs.SCRIPT.with_name("configured.py")), "ddp", str(file)),
            ranks=2,
            options=["--checkpoint-dir", str(tmp_path / "saved"), *SAVING],
            env={"CLUSTER_JOB_ID": job_id},
        )
        assert job.status == 0, job.output
    assert "at step 3" in job.output, job.output
