"""An incident names what a restored snapshot had assumed to be constant."""

import pytest

from keepstep.client.views.incident import format_incident
from keepstep.core.events import RecoveryAssumed
from tests.unit.core.job.protection.test_verification import closed_incident, verified
from tests.unit.core.transparent_job import after_controller_restart, kill_rank


@pytest.mark.parametrize("unverified", ["", "samples could not be checked"])
def test_assumptions_outlast_the_controller_and_only_unguarded_data_withholds_the_label(unverified) -> None:
    job = verified()
    kill_rank(job, 1)
    worker = job.generation.ranks[1]
    job.send(RecoveryAssumed(worker=worker, generation=1, constant=("samples",), unverified=unverified))
    incident = closed_incident(after_controller_restart(job))
    assert incident["assumed_constant"] == ["samples"]
    assert incident["bit_exact"] == (not unverified)
    assert "last checked: samples" in format_incident({"state": "closed", **incident})
