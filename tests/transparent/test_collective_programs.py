"""Programs of collectives on gloo have torchrun's results."""

import pytest

from tests.support.collective_programs.jobs import check_interface, check_programs

pytestmark = [pytest.mark.integration, pytest.mark.timeout(3000)]


def test_sample_survives_a_kill(tmp_path):
    check_programs(tmp_path, "gloo", range(60), "kills", ranks=2, kills=1)


def test_tracers_operators_and_rejected_calls(tmp_path):
    check_interface(tmp_path, "gloo")


def test_healthy_job(tmp_path):
    outcome = check_programs(tmp_path, "gloo", range(1000, 2400), "healthy")
    assert "protection is on again" in outcome.console  # after each step with an unusual layout


def test_job_with_kills(tmp_path):
    check_programs(tmp_path, "gloo", range(2400, 3000), "kills", kills=12)


def test_model_aware_job(tmp_path):
    check_programs(tmp_path, "gloo", range(3000, 3300), "model-aware")
