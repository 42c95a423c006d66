"""Ranks without a replica are rebuilt from their mirrors on CUDA devices."""

from __future__ import annotations

import pytest

from tests.cuda.lane import Lane
from tests.integration.jobs import SCRIPT

pytestmark = pytest.mark.timeout(300)

LAYOUTS = {
    "fsdp": "fsdp --scaler --accumulate 2",
    "zero": "zero --keep-gradients --average",
    "muon": "fsdp --muon",
    "llama": "llama --keep-gradients",
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_recovery_from_a_mirror(lane: Lane, layout: str) -> None:
    program = (
        str(SCRIPT.with_name("sharded.py")),
        *LAYOUTS[layout].split(),
        "--backend",
        "auto",
        "--until",
        "12",
    )
    job = lane.assert_recovers(program, "rank=1,step=5,at=backward", "rank=0,step=10,at=after_gate")
    assert all(incident["rebuilt_from_mirrors"] for incident in job.ledger("incident_closed"))


def test_migration_keeps_the_placements_of_gradients(lane: Lane) -> None:
    flags = f"{LAYOUTS['llama']} --backend auto --until 24".split()
    lane.assert_migrates((str(SCRIPT.with_name("sharded.py")), *flags), rank=1)
