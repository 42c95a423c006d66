"""Collectives anywhere in a script are replayed, sharded models need one spare, and no healthy job is harmed."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.transparent.collectives.operations.log import SHARD_LIMIT_VARIABLE
from tests.transparent.harness import JobDescription, Kill, check

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


def test_collectives_anywhere_survive_kills(tmp_path: Path) -> None:
    kills = [
        Kill(2, ranks=(0,), at="decided"),  # the static graph has yet to rebuild its buckets
        Kill(5, ranks=(1,), at="messages"),
        Kill(8, ranks=(0, 2), at="late group"),
        Kill(11, ranks=(2,), at="reduced"),
        Kill(14, ranks=(0,), at="destroyed"),
    ]
    check(tmp_path, JobDescription("collectives.py", ["14"], ranks=3, spares=2), kills)


@pytest.mark.parametrize("layout", ["hsdp", "tp"])
def test_sharded_model_recovers_with_one_spare(tmp_path: Path, layout: str) -> None:
    # The log is complete early in a step, and trimmed at its end.
    job = JobDescription("sharded.py", [layout, "8"], ranks=4, environment={SHARD_LIMIT_VARIABLE: "24000"})
    outcome = check(tmp_path, job, [Kill(2, ranks=(0,), at="evaluated"), Kill(5, ranks=(3,), at="reduced")])
    assert [incident.get("restarted_in_place", []) for incident in outcome.incidents] == [[], [2]]


def test_uneven_steps_and_threads_run_as_under_torchrun(tmp_path: Path) -> None:
    outcome = check(tmp_path, JobDescription("uneven.py", spares=0, ignored=["saved/*", "rendezvous"]))
    assert "different numbers of times" in outcome.console
