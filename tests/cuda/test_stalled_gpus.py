"""A GPU that stops without an error is replaced, and one that is only busy is left alone."""

from __future__ import annotations

import pytest

from tests.integration import jobs
from tests.integration.recovery.test_node_faults import IMPATIENT, SCRIPT, both_modes

pytestmark = pytest.mark.timeout(400)

HOLDING_GIL = {"TEST_LAUNCHES_HOLD_GIL": "1"}
SHORT_TIMEOUT = {"TEST_TIMEOUT": "6"}


def recover(stub, mode, layout, faults, *, options=IMPATIENT, **variables):
    job = stub.assert_recovers(
        [SCRIPT, mode, layout], options=options, env={"TEST_FAULTS": faults, **variables}, timeout_s=250
    )
    return job.ledger("incident_closed")


def victims_of(incidents):
    return [[(victim["rank"], victim["cause"]) for victim in found["victims"]] for found in incidents]


@both_modes
@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_only_a_stuck_gpu_is_replaced(stub, mode, layout):
    incidents = recover(stub, mode, layout, "evaluate:0:6 stuck_kernel:1:8 stuck_with_full_queue:0:18")
    assert victims_of(incidents) == [[(1, "suspicion")], [(0, "suspicion")]]


@both_modes
def test_long_queue_of_short_kernels_is_left_alone(stub, mode):
    program = [SCRIPT, mode, "ddp"]
    job = stub.run(program, spares=1, env={"TEST_FAULTS": "queue_evaluation:0:12"}, timeout_s=250)
    jobs.assert_identical(stub.baseline(program, 2), job)
    assert not job.ledger("incident")


def test_spare_warms_up_while_the_job_waits_for_a_stuck_gpu(stub):
    incidents = recover(stub, "transparent", "ddp", "stuck_kernel:1:8", options=())
    assert victims_of(incidents) == [[(1, "suspicion")]] and incidents[0]["evidence"]["early_warm_up"]


def test_long_kernel_is_mistaken_only_once(stub):
    faults = "slow_kernel:1:12:always slow_kernel:0:20"
    assert victims_of(recover(stub, "transparent", "fsdp", faults)) == [[(1, "suspicion")]]


@both_modes
def test_survivor_on_a_full_launch_queue_restarts(stub, mode):
    [incident] = recover(stub, mode, "fsdp", "die:1:8", **HOLDING_GIL)
    assert incident["restarted_in_place"] == [0]


@pytest.mark.parametrize(("fault", "variables"), [("stuck_collective", {}), ("stuck_kernel", HOLDING_GIL)])
def test_all_ranks_restart_if_no_gpu_can_be_blamed(stub, fault, variables):
    [incident] = recover(stub, "transparent", "fsdp", f"{fault}:1:8", **variables)
    assert sorted(incident["restarted_in_place"]) == [0, 1] and not incident["victims"]


def test_group_timeout_starts_a_recovery(stub):
    faults = "stuck_kernel:1:8 stuck_collective:0:18"
    incidents = recover(stub, "transparent", "fsdp", faults, options=(), **SHORT_TIMEOUT)
    assert victims_of(incidents) == [[(1, "suspicion")], []]
    assert "timeout of 6 s has passed" in incidents[1]["reason"]


@pytest.mark.parametrize(
    ("mode", "options", "variables"),
    [("transparent", (), SHORT_TIMEOUT), ("model-aware", ("--hang-timeout", "6"), {})],
    ids=["group timeout", "hang timeout"],
)
def test_host_that_sleeps_behind_a_stuck_peer_is_not_blamed(stub, mode, options, variables):
    """The host of the stuck GPU runs ahead, so the healthy rank is the one that has entered fewer collectives."""
    incidents = recover(
        stub, mode, "fsdp", "stuck_kernel:1:8", options=options, TEST_HOST_SLEEPS="1", **variables
    )
    assert victims_of(incidents) == [[(1, "suspicion")]]


def test_group_timeout_that_recurs_ends_the_job(stub):
    job = stub.run(
        [SCRIPT, "transparent", "fsdp"],
        options=("--timeouts", "communicator=10"),
        env={"TEST_FAULTS": "stuck_collective:1:8:always", **SHORT_TIMEOUT},
        timeout_s=250,
    )
    assert job.status == 1 and "Timed out after 6 s" in job.output, job.output
    [incident] = job.ledger("incident_closed")
    assert sorted(incident["restarted_in_place"]) == [0, 1]
