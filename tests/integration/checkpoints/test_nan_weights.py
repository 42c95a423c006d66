"""NaN weights are reported once, and their checkpoints displace no others."""

import json

import pytest

from keepstep.ledger.checkpoints import list_checkpoints
from tests.integration import jobs

SCRIPT = str(jobs.SCRIPT.with_name("nan_weights.py"))

pytestmark = [pytest.mark.timeout(300), pytest.mark.parametrize("mode", ["transparent", "model-aware"])]


def reported_ranges(job):
    assert job.status == 0 and "cannot check" not in job.output, job.output
    notes = [note for note in job.ledger("note") if note["about"] == "nan"]
    assert job.output.count("weights became NaN") == len(notes), job.output
    return [(note["clean_step"], note["step"]) for note in notes]


@pytest.mark.parametrize(
    ("layout", "step", "expected"),
    [("ddp", "12", [(8, 16)]), ("fsdp", "19", [(16, 20)]), ("ddp", "overflow", [])],
)
def test_only_nan_in_trained_weights_is_reported(tmp_path, mode, layout, step, expected):
    job = jobs.run_job(tmp_path / "run", [SCRIPT, mode, layout, step], ranks=2)
    assert reported_ranges(job) == expected


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_last_checkpoint_without_nan_outlives_two_runs(tmp_path, mode, layout):
    saved = tmp_path / "saved"
    options = ["--checkpoint-dir", str(saved), "--checkpoint-every", "4steps", "--checkpoint-keep", "1"]
    for name in ("first", "second"):
        job = jobs.run_job(tmp_path / name, [SCRIPT, mode, layout, "8", "paced"], ranks=2, options=options)
        assert [step for _, step in reported_ranges(job)] == [16]
        newest, finite = list_checkpoints(saved)
        assert newest.has_nan and not finite.has_nan and finite.step <= 8, job.output
    assert "it has NaN weights" in job.output and job.ledger("generation")[0]["start_step"] <= 8
    assert jobs.keepstep("checkpoint", "list", str(saved)).count("NaN weights") == 1


@pytest.mark.parametrize("has_nan", [False, True])
def test_rank_that_is_saved_from_its_mirror_is_checked_too(tmp_path, mode, has_nan):
    saved = tmp_path / "saved"
    options = ["--checkpoint-dir", str(saved), "--max-restarts", "0", "--spare-timeout", "1s"]
    arguments = [SCRIPT, mode, "fsdp", "8" if has_nan else "19", "paced"]
    job = jobs.run_job(
        tmp_path / "run", arguments, ranks=2, options=options, faults=["rank=0,step=12,at=forward"]
    )
    assert [entry.has_nan for entry in list_checkpoints(saved)] == [has_nan], job.output
    [index] = saved.glob("*/rank-0.json")
    assert json.loads(index.read_text())["has_nan"] == has_nan
    assert (
        "NaN weights" in jobs.keepstep("checkpoint", "export", str(saved), str(tmp_path / "out"))
    ) == has_nan
