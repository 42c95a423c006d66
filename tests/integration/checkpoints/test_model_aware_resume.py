"""Model-aware jobs resume from checkpoints bit for bit, and plain PyTorch loads their weights."""

import shutil
from pathlib import Path

import pytest

from keepstep.ledger.checkpoints import list_checkpoints
from tests.integration import jobs
from tests.integration.jobs import FinishedJob
from tests.support.checkpoints import assert_continues, flip_bit, run_without_keepstep

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

SCRIPT = str(jobs.SCRIPT.with_name("checkpointed.py"))
NO_REPLACEMENT = ["--max-restarts", "0", "--spare-timeout", "1s"]
EVERY_KIND = (SCRIPT, "ddp", "zero", "fsdp", "hsdp", "tp", "stages", "--until", "13")  # an epoch has 5 steps

# Compares checkpoints with the whole weights that ranks 0 and 1 of the baseline gathered at their steps.
LOAD_WEIGHTS = """
import sys, torch, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

folder = sys.argv[1]
for step, path in zip(sys.argv[2::2], sys.argv[3::2]):
    expected, second_stage = torch.load(f"{folder}/{step}-0.pt"), torch.load(f"{folder}/{step}-1.pt")["stages"]
    loaded = {kind: {name: torch.zeros_like(one) for name, one in own.items()} for kind, own in expected.items()}
    dcp.load(loaded, checkpoint_id=path)
    dcp_to_torch_save(path, f"{folder}/all.pt")
    converted = torch.load(f"{folder}/all.pt")
    torch.testing.assert_close(loaded, expected, rtol=0, atol=0)
    torch.testing.assert_close({kind: converted[kind] for kind in expected}, expected, rtol=0, atol=0)
    torch.testing.assert_close(converted["rank_1"]["stages"], second_stage, rtol=0, atol=0)
    for kind in ("ddp", "zero", "fsdp", "tp"):
        state = converted[f"{kind}_optimizer"]["state"]
        assert state["first.weight"]["exp_avg"].shape == expected[kind]["first.weight"].shape, kind
        assert state["head.bias"]["step"] == int(step), kind
"""


def run(run_dir: Path, saved: Path, script: tuple[str, ...], every: str = "1h", **options) -> FinishedJob:
    """Run a job. It gives up after a fault unless it has a spare."""
    flags = ["--checkpoint-dir", str(saved), "--checkpoint-every", every, "--checkpoint-keep", "9"]
    gives_up = "faults" in options and "spares" not in options
    job = jobs.run_job(run_dir, script, options=flags + NO_REPLACEMENT * gives_up, **options)
    assert (job.status != 0) == gives_up, job.output + job.worker_log()
    assert "not bit-exact" not in job.worker_log()
    return job


def test_every_kind_of_parallelism_resumes_exactly_and_loads_in_plain_pytorch(tmp_path):
    """The job resumes twice: past a corrupt checkpoint, and from one that survivors saved from a mirror."""
    saved = tmp_path / "saved"
    (written := tmp_path / "written").mkdir()
    baseline = run(tmp_path / "0", saved, (*EVERY_KIND, "--weights", str(written)), "3steps", ranks=4)
    weights = written.rename(tmp_path / "weights")  # a resume would set them aside
    *newer, oldest = list_checkpoints(saved)  # a slow disk skips some
    assert oldest.step == 3
    for entry in newer:
        shutil.rmtree(saved / entry.name)
    corrupt = shutil.copytree(saved / oldest.name, saved / "step-corrupt")
    (corrupt / "manifest.json").touch()  # which of two equal checkpoints is newer
    flip_bit(max(corrupt.glob("*.distcp"), key=lambda file: file.stat().st_size))

    first = run(
        tmp_path / "1",
        saved,
        EVERY_KIND,
        ranks=4,
        env=jobs.OTHER_ARGUMENTS,
        faults=["rank=3,step=8,at=backward"],
    )
    assert "does not match its checksum" in first.output
    rescued = list_checkpoints(saved)[0]
    assert rescued.step == 8, first.output

    second = run(
        tmp_path / "2",
        saved,
        EVERY_KIND,
        ranks=4,
        spares=1,
        env=jobs.OTHER_ARGUMENTS,
        faults=["rank=1,step=12,at=forward"],
    )
    [incident] = second.ledger("incident_closed")
    assert incident["steps_lost"] == 0 and incident["bit_exact"], incident
    assert_continues(baseline.reports, [first.reports, second.reports], [3, 8])
    run_without_keepstep(LOAD_WEIGHTS, weights, 3, saved / oldest.name, 8, saved / rescued.name)


def test_replica_saves_a_dead_rank_with_its_own_per_rank_state(tmp_path, references):
    """Three ranks, because the sum of two gradients does not depend on DDP's buckets."""
    saved, script = tmp_path / "saved", jobs.with_steps(jobs.DDP, 24)
    first = run(tmp_path / "0", saved, script, ranks=3, faults=["rank=0,step=18,at=after_gate"])
    [entry] = list_checkpoints(saved)
    assert entry.step in (18, 19), first.output  # the others may not have seen the barrier complete
    second = run(tmp_path / "1", saved, script, ranks=3)
    baseline = jobs.reference(references, script, 3)
    assert_continues(baseline.reports, [first.reports, second.reports], [0, entry.step])


def test_ranks_save_the_previous_step_if_the_dead_ranks_update_is_not_in_its_mirror(tmp_path, references):
    """A weight average changes outside the optimizer, so the mirrors hold only snapshots of finished steps."""
    script = (str(jobs.SCRIPT.with_name("sharded.py")), "fsdp", "--average", "--until", "10")
    first = run(tmp_path / "0", tmp_path / "saved", script, ranks=2, faults=["rank=1,step=8,at=update"])
    second = run(tmp_path / "1", tmp_path / "saved", script, ranks=2)
    assert_continues(jobs.reference(references, script, 2).reports, [first.reports, second.reports], [0, 8])


def test_kept_gradients_resume_with_their_own_placements(tmp_path, references):
    """The checkpoint is made from the mirrors."""
    script = (str(jobs.SCRIPT.with_name("sharded.py")), "llama", "--keep-gradients", "--until", "10")
    first = run(tmp_path / "0", tmp_path / "saved", script, ranks=2, faults=["rank=1,step=8,at=update"])
    second = run(tmp_path / "1", tmp_path / "saved", script, ranks=2)
    assert_continues(jobs.reference(references, script, 2).reports, [first.reports, second.reports], [0, 8])
