"""Programs of collectives on nccl have torchrun's results."""

from pathlib import Path

import pytest

from tests.cuda import hardware
from tests.support.collective_programs.jobs import check_interface, check_programs
from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills

pytestmark = [pytest.mark.usefixtures("baselines"), pytest.mark.timeout(3000)]

# On a shared GPU, each collective waits for the time slices of all other processes.
REDUCTION = 10 if hardware.shares_gpu() else 1


def seeds(first, end):
    return range(first, first + (end - first) // REDUCTION)


def test_sample_survives_a_kill(tmp_path):
    check_programs(tmp_path, "nccl", range(60), "kills", ranks=2, kills=1)


def test_tracers_operators_and_rejected_calls(tmp_path):
    check_interface(tmp_path, "nccl")


def test_healthy_job(tmp_path):
    outcome = check_programs(tmp_path, "nccl", seeds(1000, 2400), "healthy")
    assert "protection off" not in outcome.console


def test_job_with_kills(tmp_path):
    check_programs(tmp_path, "nccl", seeds(2400, 3000), "kills", kills=max(3, 12 // REDUCTION))


def test_model_aware_job(tmp_path):
    check_programs(tmp_path, "nccl", seeds(3000, 3300), "model-aware")


def test_unprotected_job(tmp_path):
    outcome = check_programs(tmp_path, "nccl", seeds(3300, 3600), "unprotected")
    assert "protection off" in outcome.console


def test_chained_collectives_are_recorded_for_warm_ups_and_drills(tmp_path):
    script = Path(__file__).parent / "scripts" / "chained_collectives.py"
    outcome = check(tmp_path, JobDescription(script), [Drills(), Kill(40)])
    assert outcome.incidents[0]["bit_exact"], outcome.describe()
