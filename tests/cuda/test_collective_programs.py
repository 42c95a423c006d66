"""Programs of collectives on nccl have torchrun's results."""

import pytest

from tests.support.collective_programs.jobs import check_interface, check_programs

pytestmark = [pytest.mark.usefixtures("baselines"), pytest.mark.timeout(3000)]


def test_sample_survives_a_kill(tmp_path):
    check_programs(tmp_path, "nccl", range(60), "kills", ranks=2, kills=1)


def test_tracers_operators_and_rejected_calls(tmp_path):
    check_interface(tmp_path, "nccl")


def test_healthy_job(tmp_path):
    outcome = check_programs(tmp_path, "nccl", range(1000, 2400), "healthy")
    assert "protection off" not in outcome.console


def test_job_with_kills(tmp_path):
    check_programs(tmp_path, "nccl", range(2400, 3000), "kills", kills=12)


def test_model_aware_job(tmp_path):
    check_programs(tmp_path, "nccl", range(3000, 3300), "model-aware")


def test_unprotected_job(tmp_path):
    outcome = check_programs(tmp_path, "nccl", range(3300, 3600), "unprotected")
    assert "protection off" in outcome.console
