"""Every release resumes from a stored checkpoint of format 1. Never regenerate the files in format_1/.

They were saved with `keepstep run --nproc-per-node 2 --checkpoint-dir saved --checkpoint-every 4steps train.py 3`.
`step-4.json` holds what the ranks of that run reported next.
"""

import json
from pathlib import Path

import pytest

from keepstep.exit_codes import EXIT_USAGE
from keepstep.ledger.checkpoints import list_checkpoints
from tests.integration import jobs
from tests.support.archives import extract

pytestmark = pytest.mark.integration

SAMPLE = Path(__file__).with_name("format_1")


def resume(tmp_path: Path, width: int, ranks: int = 2) -> jobs.FinishedJob:
    extract(SAMPLE / "checkpoint.tar.gz", tmp_path / "saved")
    options = ["--checkpoint-dir", str(tmp_path / "saved")]
    return jobs.run_job(
        tmp_path / "run", [str(SAMPLE / "train.py"), str(width)], ranks=ranks, options=options
    )


def test_stored_checkpoint_resumes_with_all_its_state(tmp_path):
    job = resume(tmp_path, width=3)
    assert job.status == 0, job.output + job.worker_log()
    reported = [{line.step: dict(line.values) for line in job.reports.lines[rank]} for rank in range(2)]
    assert reported == [{4: values} for values in json.loads((SAMPLE / "step-4.json").read_text())]


def test_stored_checkpoint_resumes_on_one_rank(tmp_path):
    job = resume(tmp_path, width=3, ranks=1)
    assert job.status == 0, job.output + job.worker_log()
    assert "epoch 1 continues with its remaining 16 samples" in job.output
    [line], (saved, _) = job.reports.lines[0], json.loads((SAMPLE / "step-4.json").read_text())
    assert (line.step, line.values["lr"]) == (4, saved["lr"])


def test_another_model_ends_the_job_and_keeps_the_checkpoint(tmp_path):
    job = resume(tmp_path, width=5)
    assert job.status == EXIT_USAGE, job.output + job.worker_log()
    assert "encoder.module.0.weight is (3, 1) torch.float32 in the checkpoint, but (5, 1)" in job.output
    assert "torch.distributed.checkpoint.load" in job.output
    assert not job.reports.lines
    assert [entry.step for entry in list_checkpoints(tmp_path / "saved")] == [4]
