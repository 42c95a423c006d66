"""An incident names what a restored snapshot had assumed to be constant."""

import pytest

from keepstep.client.views.incident import format_incident
from keepstep.core.events import RecoveryAssumed
from keepstep.core.state.incident import MAX_ASSUMED, MORE_INPUTS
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


def test_changed_inputs_are_listed_once_up_to_a_limit() -> None:
    job = verified()
    kill_rank(job, 1)
    changes = [f"the file {number}.bin has grown" for number in range(MAX_ASSUMED + 5)]
    for count in (2, 2, len(changes)):
        job.send(
            RecoveryAssumed(
                worker=job.generation.ranks[1], generation=1, changed_inputs=tuple(changes[:count])
            )
        )
    incident = closed_incident(after_controller_restart(job))
    assert incident["changed_inputs"] == [*changes[:MAX_ASSUMED], MORE_INPUTS]
    assert changes[0] in format_incident({"state": "closed", **incident})
