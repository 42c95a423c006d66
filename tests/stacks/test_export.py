"""Flat shards are exported whole, also if a rank's part is its mirror. The libraries' recovery tests export too."""

from __future__ import annotations

import pytest

from keepstep.cli import main
from tests.stacks.checks import MARKS, SCRIPTS
from tests.stacks.exports import Exported, check_emergency_export, check_export
from tests.stacks.test_deepspeed import LATER_GROUPS, zero
from tests.transparent.harness import JobDescription, Kill, run_protected
from tests.transparent.test_checkpoints import without_replacements

pytestmark = MARKS


@pytest.mark.parametrize(("stage", "groups", "lost"), [(2, 2, 0), (3, 3, 1)])
def test_survivor_names_the_zero_shards_of_a_lost_rank(tmp_path, stage, groups, lost):
    exported = Exported(8, LATER_GROUPS[stage])
    check_emergency_export(tmp_path, zero(stage, 12), exported, lost=lost, calls_per_step=groups)


@pytest.mark.parametrize(
    ("pattern", "ranks"), [("fsdp1", 2), ("fsdp1_original_parameters", 2), ("fsdp1_hybrid", 4)]
)
def test_survivor_names_the_fsdp1_shards_of_a_lost_rank(tmp_path, pattern, ranks):
    job = JobDescription(SCRIPTS / "optimizer_patterns.py", [pattern, "10"], ranks=ranks)
    check_emergency_export(tmp_path, job, Exported(8), lost=0)


@pytest.mark.parametrize("stage", [1, 3])
def test_frozen_weights_are_exported_from_uneven_shards(tmp_path, stage):
    check_export(tmp_path, zero(stage, 5, ranks=3, environment={"FROZEN": "1"}), Exported(2, "bias"))


def test_pipeline_stages_are_joined(tmp_path):
    check_export(tmp_path, JobDescription(SCRIPTS / "pipeline_stages.py", ["5"]), Exported(2))


def test_export_warns_of_a_lost_pipeline_stage(tmp_path, capsys):
    job = JobDescription(SCRIPTS / "pipeline_stages.py", ["10"], checkpoints=tmp_path / "checkpoints")
    run_protected(tmp_path / "run", without_replacements(job), [Kill(8, at="reduced")])
    assert main.run(["checkpoint", "export", str(job.checkpoints), str(tmp_path / "export")]) == 0
    assert "tensors of rank 1 are missing: it was lost" in capsys.readouterr().err
