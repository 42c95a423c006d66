"""Replicas that share NVLink survive failing together, through one mirror for all of them."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from tests.cuda import hardware
from tests.cuda.lane import Lane
from tests.support.nvidia_smi import CLUSTER, GPU, INACTIVE, LINKS, fabric, install_nvidia_smi
from tests.support.waiting import wait_until
from tests.transparent.harness import RESTORE, Call, JobDescription, Kill, check, run_protected
from tests.transparent.test_memory_save import check_saved_after_failed_warm_ups

pytestmark = [pytest.mark.timeout(900), pytest.mark.usefixtures("baselines")]

REPLICATED = Path(__file__).parent / "scripts" / "replicated.py"
DDP = JobDescription(REPLICATED, ["20"], ranks=3)
EVERY_RANK = (0, 1, 2)


@pytest.fixture(autouse=True)
def one_nvlink_domain(monkeypatch: pytest.MonkeyPatch) -> None:
    """Real GPUs may have no NVLink. On the stub, the agent's own discovery is part of the tests."""
    if not hardware.uses_stub():
        monkeypatch.setenv("KEEPSTEP_LABELS", "nvlink=test")


def mirrors_of(outcome) -> dict[str, str]:
    """Return the node of each rank that was ever assigned a mirror."""
    notes = [note for note in outcome.ledger("note") if note["about"] == "mirrors"]
    return {rank: row["node"] for note in notes for rank, row in note["ranks"].items() if row}


def test_ddp_survives_the_loss_of_all_ranks(tmp_path: Path) -> None:
    plan = [
        Kill(6, ranks=EVERY_RANK, at="reduced"),
        Kill(11, ranks=EVERY_RANK, at="updated", by=1),
        Kill(15, ranks=(0,), at="reduced"),  # the survivors restart in place, and need no stash
    ]
    outcome = check(tmp_path, DDP, plan)
    assert list(mirrors_of(outcome)) == ["0"]
    assert [sorted(incident["rebuilt_from_mirrors"]) for incident in outcome.incidents] == [
        ["0", "1", "2"]
    ] * 3
    assert not any("inexact_reason" in incident for incident in outcome.incidents), outcome.describe()
    logs = "".join(path.read_text() for path in outcome.run_dir.glob("logs/worker-*.stderr"))
    assert "recovery failed" not in logs and "left with the agent" not in logs


def test_replica_that_dies_during_the_rebuild_is_restored_again(tmp_path: Path) -> None:
    check(tmp_path, DDP, [Kill(6, ranks=EVERY_RANK, at="reduced"), Kill(at=RESTORE, ranks=(2,))])


def test_mirror_is_not_used_for_a_rank_with_other_gradients(tmp_path: Path) -> None:
    job = dataclasses.replace(DDP, arguments=["12", "local"], ranks=2)
    outcome = run_protected(tmp_path, job, [Kill(6, ranks=(0, 1), at="updated")])
    assert "its gradients differ from those of rank 0" in outcome.console, outcome.describe()


def test_replicas_are_saved_from_their_mirror_when_no_rank_is_alive(tmp_path: Path) -> None:
    job = dataclasses.replace(DDP, arguments=["12"], ranks=2)
    check_saved_after_failed_warm_ups(tmp_path, job, Kill(8, ranks=(0, 1), at="reduced"))


@pytest.mark.parametrize(
    ("program", "ranks", "victims"),
    [("--parallel ddp --norm", 3, EVERY_RANK), ("--parallel hsdp", 4, (1, 3))],
)
@pytest.mark.parametrize("at", ["forward", "block_end"])
def test_model_aware_replicas_survive_failing_together(lane: Lane, program, ranks, victims, at) -> None:
    faults = [f"rank={rank},step=6,at={at}" for rank in victims]
    job = lane.assert_recovers(program, *faults, ranks=ranks)
    [incident] = job.ledger("incident_closed")
    assert sorted(map(int, incident["rebuilt_from_mirrors"])) == list(victims)
    assert list(mirrors_of(job)) == [str(rank) for rank in range(ranks // len(victims))]


def test_domain_that_spans_nodes_keeps_its_mirror_off_the_network(stub: Lane, tmp_path: Path) -> None:
    path = install_nvidia_smi(tmp_path, links=GPU + LINKS, details=fabric(CLUSTER, "7"))
    job = dataclasses.replace(DDP, ranks=2, nodes=2, environment={"PATH": path})
    plan = [Kill(6, ranks=(0, 1), at="reduced"), Kill(12, ranks=(0,), at="reduced", node=True)]
    outcome = check(tmp_path, job, plan)
    assert outcome.incidents[0]["rebuilt_from_mirrors"] == {"0": "node0", "1": "node0"}
    assert list(mirrors_of(outcome)) == ["0"]


def test_gpus_without_nvlink_get_no_mirror(stub: Lane, tmp_path: Path) -> None:
    path = install_nvidia_smi(tmp_path, links=GPU + INACTIVE)
    job = dataclasses.replace(DDP, arguments=["8"], ranks=2, environment={"PATH": path})
    assert not mirrors_of(check(tmp_path, job, [Kill(5, at="reduced")]))


def test_replicas_stash_and_the_first_ranks_own_mirror_are_told_apart(stub: Lane, tmp_path: Path) -> None:
    """Both are stored under rank 0, and neither has what the other rank needs."""
    path = install_nvidia_smi(tmp_path, links=GPU + INACTIVE)
    job = dataclasses.replace(DDP, arguments=["14", "private"], ranks=2, environment={"PATH": path})
    [incident] = check(tmp_path, job, [Kill(10, ranks=(0,), at="reduced")]).incidents
    assert incident["restarted_in_place"] == [1]


def test_costly_mirror_is_given_up_and_the_replicas_still_recover(stub: Lane, tmp_path: Path) -> None:
    """On the stub, copying the gradients takes a large share of the step."""
    seen = []

    def await_decision(run_dir: Path) -> None:
        def given_up():
            nvlink = status_of(RunDirectory(run_dir))["mirrors"]["nvlink"]
            return nvlink and nvlink["stage"] == "given_up" and nvlink

        seen.append(wait_until(given_up, 300, "the mirror to be given up", poll_s=0.5))

    job = dataclasses.replace(
        DDP, arguments=["320"], ranks=2, checkpoints=tmp_path / "checkpoints", timeout_s=600
    )
    outcome = check(tmp_path, job, [Call(4, await_decision, pace_s=0.2), Kill(315, at="reduced")])
    assert seen[0]["exposed_ranks"] == [0, 1] and seen[0]["overhead"] > 0.02
    assert "They are given up" in outcome.console
