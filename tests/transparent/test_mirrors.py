"""Scripts whose ranks have no replica are rebuilt from mirrors, bit for bit."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from keepstep.transparent.collectives.operations.log import SHARD_LIMIT_VARIABLE
from tests.transparent.harness import (
    CATCH_UP,
    RESTORE,
    WARM_UP,
    JobDescription,
    Kill,
    Outcome,
    assert_equivalent,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills
from tests.transparent.test_forked_spares import forked_replacements, hold_for_successors

MIRROR = ("--redundancy", "mirror")  # from the first step, without waiting for the controller's decision
# The collective log is complete early in a step, and trimmed at its end.
FSDP = JobDescription("unreplicated.py", ["fsdp", "24"], environment={SHARD_LIMIT_VARIABLE: "12000"})


@pytest.fixture(scope="module")
def fsdp_baseline(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    return run_baseline(tmp_path_factory.mktemp("fsdp") / "baseline", FSDP)


def failed_checks(outcome: Outcome) -> list[str]:
    return [note["reason"] for note in outcome.ledger("note") if note["about"] == "self_check"]


def rebuilt_ranks(outcome: Outcome) -> list[list[int]]:
    assert "is not verified as bit-exact" not in outcome.console, outcome.describe()
    return [sorted(map(int, incident["rebuilt_from_mirrors"])) for incident in outcome.incidents]


def assert_mirrors_share_memory(outcome: Outcome) -> None:
    """Replacements too must be able to open the agent's files."""
    logs = [path.read_text() for path in outcome.run_dir.glob("logs/worker-*.stderr")]
    assert len(logs) > outcome.job.ranks
    assert not [line for log in logs for line in log.splitlines() if "slower than shared memory" in line]


def test_fsdp_passes_a_drill_and_survives_kills_of_all_ranks(tmp_path: Path, fsdp_baseline: Outcome) -> None:
    plan = [
        Drills(),
        Kill(11, ranks=(1,), at="reduced"),  # the survivor restarts from its own mirror
        Kill(15, ranks=(0, 1)),
        Kill(at=RESTORE),
        Kill(24, ranks=(1,), at="after the loop"),
    ]
    job = dataclasses.replace(FSDP, spares=2, options=MIRROR)
    outcome = run_protected(tmp_path, job, plan)
    assert_equivalent(fsdp_baseline, outcome)
    assert rebuilt_ranks(outcome) == [[0, 1], [0, 1], [1]]
    assert outcome.incidents[0]["restarted_in_place"] == [0]
    assert all(incident["bit_exact"] for incident in outcome.incidents), outcome.describe()
    assert "rebuilt from the rank's mirror" in (outcome.run_dir / "logs" / "drill.log").read_text()
    assert not failed_checks(outcome)
    assert_mirrors_share_memory(outcome)


def test_large_entries_are_rebuilt_from_the_agents_memory(tmp_path: Path) -> None:
    environment = {"HIDDEN": "40001", SHARD_LIMIT_VARIABLE: "0"}  # each base and gradient has over 1 MiB
    job = JobDescription("unreplicated.py", ["fsdp", "10"], options=MIRROR, environment=environment)
    outcome = run_protected(tmp_path / "protected", job, [Kill(8, ranks=(1,), at="reduced")])
    assert_equivalent(run_baseline(tmp_path / "baseline", job), outcome)
    assert rebuilt_ranks(outcome) == [[0, 1]]
    assert_mirrors_share_memory(outcome)


def test_survivor_whose_mirror_was_on_the_lost_node_stashes_its_tensors(
    tmp_path: Path, fsdp_baseline: Outcome
) -> None:
    plan = [
        Kill(5, ranks=(1,), at="reduced", node=True),
        Kill(9, ranks=(0,), at="updated"),
    ]
    outcome = run_protected(tmp_path, dataclasses.replace(FSDP, nodes=2, options=MIRROR), plan)
    assert_equivalent(fsdp_baseline, outcome)
    assert rebuilt_ranks(outcome) == [[0, 1], [0]]
    mirrors = [incident["rebuilt_from_mirrors"]["0"] for incident in outcome.incidents]
    assert mirrors == ["node0", "node2"]  # its own agent, and then its new mirror


def test_replacements_read_the_stashes_of_replicas_on_other_nodes(tmp_path: Path) -> None:
    job = JobDescription(
        "sharded.py", ["hsdp", "10"], ranks=4, nodes=2, spares=2, environment={SHARD_LIMIT_VARIABLE: "0"}
    )
    outcome = check(tmp_path, job, [Kill(8, ranks=(0, 3), at="before clipping")])
    sources = outcome.incidents[0]["rebuilt_from_mirrors"]
    assert sources == {"0": "node1", "1": "node0", "2": "node1", "3": "node0"}, outcome.describe()


@pytest.mark.parametrize("nodes", [1, 2], ids=["shared-memory", "several-connections"])
def test_shards_with_large_entries_are_rebuilt(tmp_path: Path, nodes: int) -> None:
    job = JobDescription(
        "unreplicated.py",
        ["fsdp", "6"],
        ranks=nodes,
        nodes=nodes,
        options=MIRROR,
        environment={"HIDDEN": str(17_001 * nodes)},
    )
    outcome = check(tmp_path, job, [Kill(4, ranks=(0,), at="updated")])
    assert 0 in rebuilt_ranks(outcome)[0]
    assert not any(
        "TCP, which is slower" in log.read_text() for log in outcome.folder.rglob("worker-*.stderr")
    )


def restarted_before_the_vote(outcome: Outcome, worker: int) -> bool:
    logs = outcome.folder.rglob(f"worker-{worker}.stderr")
    return any("does not wait for the warm-up" in log.read_text() for log in logs)


def test_restart_during_the_warm_up_survives_the_loss_of_the_replacement(
    tmp_path: Path, fsdp_baseline: Outcome
) -> None:
    plan = [Kill(5, ranks=(1,), at="before clipping", node=True), Kill(at=WARM_UP)]
    outcome = run_protected(tmp_path, dataclasses.replace(FSDP, nodes=2, options=MIRROR), plan)
    assert_equivalent(fsdp_baseline, outcome)
    assert restarted_before_the_vote(outcome, 0), outcome.describe()
    assert rebuilt_ranks(outcome) == [[0, 1]]
    assert outcome.incidents[0]["rebuilt_from_mirrors"]["0"] == "node0"  # its stash


def test_ranks_restart_from_prestarted_processes(tmp_path: Path, fsdp_baseline: Outcome) -> None:
    job = dataclasses.replace(FSDP, spares=0, preload=None, options=MIRROR)
    outcome = run_protected(
        tmp_path, job, [hold_for_successors(18), Kill(20, ranks=(1,), at="before clipping")]
    )
    assert_equivalent(fsdp_baseline, outcome)
    assert restarted_before_the_vote(outcome, 0), outcome.describe()
    assert rebuilt_ranks(outcome) == [[0, 1]]
    for worker in outcome.incidents[0]["replacements"].values():
        assert "was prestarted" in (outcome.run_dir / "logs" / f"worker-{worker}.stderr").read_text()
    assert all(forked_replacements(outcome))
    assert not list(outcome.run_dir.glob("logs/successor-of-*"))


def test_zero_is_rebuilt_with_and_without_a_survivor(tmp_path: Path) -> None:
    kills = [Kill(3, ranks=(0,), at="updated"), Kill(7, ranks=(0, 1), at="reduced")]
    outcome = check(
        tmp_path, JobDescription("unreplicated.py", ["zero", "10"], spares=2, options=MIRROR), kills
    )
    assert rebuilt_ranks(outcome) == [[0], [0, 1]]


def test_pipeline_of_tensor_parallel_stages_is_rebuilt(tmp_path: Path) -> None:
    job = JobDescription("unreplicated.py", ["pipeline", "6"], ranks=4, options=MIRROR)
    assert rebuilt_ranks(check(tmp_path, job, [Kill(3, ranks=(0,))])) == [[0]]


def test_single_rank_is_rebuilt_again_before_it_has_committed_a_step(tmp_path: Path) -> None:
    job = JobDescription("unreplicated.py", ["fsdp", "6"], ranks=1, options=MIRROR)
    outcome = check(tmp_path, job, [Kill(3, ranks=(0,), at="updated"), Kill(at=CATCH_UP)])
    assert rebuilt_ranks(outcome) == [[0]]


@pytest.mark.parametrize(
    ("layout", "options", "why"),
    [("fsdp", ("--mirror-memory", "1KiB"), "--mirror-memory"), ("scaled", (), "further arguments")],
)
def test_rank_that_cannot_be_mirrored_trains_on_and_is_reported_as_unprotected(
    tmp_path: Path, layout: str, options: tuple[str, ...], why: str
) -> None:
    job = JobDescription("unreplicated.py", [layout, "5"], ranks=1, spares=0, options=(*MIRROR, *options))
    outcome = run_protected(tmp_path, job)
    assert outcome.exit_code == 0, outcome.describe()
    [reason] = failed_checks(outcome)
    assert "no mirror does" in reason and why in reason


def test_replacement_without_preloading_shares_its_mirrors_memory(
    tmp_path: Path, fsdp_baseline: Outcome
) -> None:
    outcome = run_protected(tmp_path, dataclasses.replace(FSDP, preload=None), [Kill(8), Kill(14)])
    assert_equivalent(fsdp_baseline, outcome)
    assert_mirrors_share_memory(outcome)
