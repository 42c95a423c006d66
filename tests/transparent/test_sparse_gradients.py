"""Sparse gradients are restored, whether the rank has a replica or a mirror."""

import pytest

from tests.transparent.harness import JobDescription, Kill, check

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("layout", ["replicated", "sharded"])
def test_sparse_gradients_survive_kills(tmp_path, layout):
    kills = [Kill(7, ranks=(0,), at="between"), Kill(14, ranks=(1,), at="updated")]
    outcome = check(tmp_path, JobDescription("sparse_embeddings.py", [layout]), kills)

    assert not any(incident.get("inexact_reason") for incident in outcome.incidents), outcome.describe()
