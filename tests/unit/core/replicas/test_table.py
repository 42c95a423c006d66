"""The replica table: built from the ranks' descriptions, verified by digests and stored in the ledger."""

from __future__ import annotations

import dataclasses
import json

import pytest

from keepstep.core.actions import Log
from keepstep.core.events import AgentJoined, FingerprintTaken, Progressed, StateDescribed, WorkerIdle
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.job.protection.replica_rules import past_replicas
from keepstep.core.replicas.summary import replica_line
from keepstep.core.replicas.table import LARGE_TABLES, Holder, ReplicaTable
from keepstep.core.text import numbers, size
from keepstep.core.types import StatePart
from tests.support.work import lines_run
from tests.unit.core.harness import Job, of

GIGA = 10**9


def parts(shard: int, *, optimizer: str | None = None) -> tuple[StatePart, ...]:
    """Return one shard with 1 GB of parameters and 2 GB of optimizer state, plus 4 kB of per-rank state."""
    kept = optimizer or f"o{shard}"
    return (
        StatePart(part="parameters", identity=f"p{shard}", tensors=3, bytes=GIGA, largest={"w": GIGA}),
        StatePart(part="optimizer state", identity=kept, tensors=6, bytes=2 * GIGA, largest={"w/exp_avg": GIGA}),
        StatePart(part="per rank", identity="own", tensors=3, bytes=4000, largest={"bn.mean": 4000}),
    )  # fmt: skip


def described(rank: int, shard: int, **more: str | None) -> StateDescribed:
    return StateDescribed(
        worker=rank, rank=rank, step=2, shard=f"s{shard}", place=f"shard {shard}", parts=parts(shard, **more)
    )


def hashed(rank: int, shard: int, *, parameters: str = "", step: int = 2) -> FingerprintTaken:
    digests = {"parameters": parameters or f"hash-p{shard}", "optimizer state": f"hash-o{shard}"}
    return FingerprintTaken(
        worker=rank, rank=rank, step=step, shard=f"s{shard}", digest=f"{shard}", parts=digests
    )


def make_table(shards: list[int], **hashes: str) -> ReplicaTable:
    """Return a table with one rank per entry of `shards`. Passing r2="x" gives rank 2 a different digest."""
    made = ReplicaTable(len(shards))
    for rank, shard in enumerate(shards):
        made.fingerprint(hashed(rank, shard, parameters=hashes.get(f"r{rank}", "")))
        made.describe(described(rank, shard))
    return made


def on(*nodes: str) -> dict[int, Holder]:
    return {rank: Holder(rank, node) for rank, node in enumerate(nodes) if node}


def test_replicas_on_two_nodes_are_counted_and_verified() -> None:
    table = make_table([0, 1, 0, 1]).table(on("a", "a", "b", "b"))
    line, level = replica_line(table)
    assert line == (
        "state: 6 GB in 2 shards, every shard has 2 live copies on 2 nodes; per-rank state: 3 tensors "
        "and values (4 kB) without a replica, saved in state records"
    )
    assert level == "info"
    assert [(row["ranks"], row["copies"], row["nodes"], row["check"]) for row in table["shards"]] == [
        ([0, 2], 2, ["a", "b"], "verified"),
        ([1, 3], 2, ["a", "b"], "verified"),
    ]
    assert [(row["name"], row["kept"], row["ranks"]) for row in table["alone"]] == [("bn.mean", "records", 4)]


def test_line_claims_no_copies_for_tensors_outside_the_optimizer() -> None:
    made = make_table([0, 0])
    tables = StatePart(part="per rank", identity="t", tensors=0, bytes=GIGA, largest={LARGE_TABLES: GIGA})
    made.describe(dataclasses.replace(described(1, 0), parts=(*parts(0)[:2], tables)))
    table = made.table(on("a", "a"))
    assert replica_line(table)[0] == (
        "state: 3 GB of parameters and optimizer state in 1 shard, with 2 live copies on 1 node; "
        "per-rank state: 1 GB of other tensors on a rank, with no known replica"
    )
    assert table["alone"][0]["kept"] == "nowhere"


def test_shard_without_a_replica_is_reported_with_its_size_and_cost() -> None:
    table = make_table([0, 1, 1]).table(on("a", "a", "b"))
    line, level = replica_line(table)
    assert level == "warning"
    assert "rank 0 has no replica: if it is lost, all ranks roll back to the script's own checkpoint" in line
    assert [(row["name"], row["bytes"], row["kept"]) for row in table["alone"][:2]] == [
        ("w", GIGA, "nowhere"),
        ("w/exp_avg", GIGA, "nowhere"),
    ]
    assert table["shards"][0]["check"] == "no twin"


def test_sharded_optimizer_state_has_one_copy_although_parameters_have_two() -> None:
    made = ReplicaTable(2)
    for rank in range(2):
        event = described(rank, 0, optimizer=f"part {rank}")
        made.describe(StateDescribed(**{**fields(event), "shard": f"s{rank}"}))
    table = made.table(on("a", "b"))
    rows = {row["part"]: row for row in table["parts"]}
    assert (rows["parameters"]["least_copies"], rows["optimizer state"]["least_copies"]) == (2, 1)
    line, _ = replica_line(table)
    assert "one copy only: optimizer state 4 GB; largest on a rank: w/exp_avg 1 GB" in line


def fields(event: StateDescribed) -> dict[str, object]:
    return {name: getattr(event, name) for name in event.__dataclass_fields__}


def test_differing_digests_are_reported_as_an_error() -> None:
    made = make_table([0, 0, 0], r2="other")
    table = made.table(on("a", "a", "b"))
    rows = {row["part"]: row for row in table["parts"]}
    assert (rows["parameters"]["check"], rows["parameters"]["differing_ranks"]) == ("differs", [2])
    assert rows["optimizer state"]["check"] == "verified"
    line, level = replica_line(table)
    assert level == "error"
    assert "parameters of ranks 2 differ from their replicas" in line


def test_all_copies_on_one_node_cause_a_warning() -> None:
    line, level = replica_line(make_table([0, 1, 0, 1]).table(on("a", "a", "a", "b")))
    assert level == "warning"
    assert "all copies of shard 0 (ranks 0, 2) are on node a" in line


def test_dead_worker_is_not_counted_as_a_copy() -> None:
    table = make_table([0, 0, 0]).table(on("a", "", "b"))
    assert table["least_copies"] == 2
    assert table["shards"][0]["workers"] == [0, 2]


def test_digests_of_different_steps_are_not_compared() -> None:
    made = ReplicaTable(2)
    for rank in range(2):
        made.fingerprint(hashed(rank, 0, step=2 + rank))
        made.describe(described(rank, 0))
    assert made.table(on("a", "b"))["shards"][0]["check"] == "not checked"


def test_table_round_trips_through_the_ledger() -> None:
    made = make_table([0, 1, 0, 1], r3="other")
    again = ReplicaTable.load(json.loads(json.dumps(made.body())))
    places = on("a", "a", "b", "b")
    assert again.table(places) == made.table(places)
    assert again.complete


def test_size_and_rank_formatting() -> None:
    assert [size(n) for n in (0, 999, 1200, 1_234_567, 999_900, 5 * GIGA)] == [
        *("0 B", "999 B", "1.2 kB", "1.23 MB", "1 MB", "5 GB")
    ]
    assert numbers([0, 1, 2, 5, 7, 8]) == "0-2, 5, 7-8"
    assert numbers(range(0, 40, 2)) == "0, 2, 4, 6, 8, 10, 12, 14 and 12 more"


@pytest.mark.slow
def test_table_of_sixteen_thousand_ranks_is_built_quickly() -> None:
    world, shards = 16_384, 128
    made = ReplicaTable(world)
    for rank in range(world):
        shard = rank % shards
        made.fingerprint(hashed(rank, shard))
        made.describe(described(rank, shard))
    places = {rank: Holder(rank, f"node{rank // 8}") for rank in range(world)}
    assert lines_run(lambda: made.table(places)) < 1_000_000
    table = made.table(places)
    assert (table["shard_count"], table["least_copies"], table["least_nodes"]) == (shards, 128, 128)


# ---- in `JobMachine` -----------------------------------------------------------------------------


def of_two_nodes() -> Job:
    job = Job(JobMachine(JobConfig(world_size=3, spares=1)))
    job.send(AgentJoined(node="a", slots=2))
    job.send(AgentJoined(node="b", slots=2))
    for worker in range(4):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.send(Progressed(worker=0, generation=0, step=2, published=2))
    return job


def describe_all_ranks(job: Job) -> None:
    for rank, worker in enumerate(job.generation.ranks):
        job.send(FingerprintTaken(**{**fields(hashed(rank, 0)), "worker": worker}))  # type: ignore[arg-type]
        job.send(StateDescribed(**{**fields(described(rank, 0)), "worker": worker}))  # type: ignore[arg-type]


def test_summary_is_logged_when_complete_and_after_a_recovery() -> None:
    job = of_two_nodes()
    assert job.machine.replicas()["line"] == "not known yet: 0 of 3 ranks have made two updates"
    describe_all_ranks(job)
    lines = [a.text for a in of(Log, job.past) if a.text.startswith("state: ")]
    assert lines == [
        "state: 3 GB in 1 shard, with 3 live copies on 2 nodes; per-rank state: 3 tensors and values "
        "(4 kB) without a replica, saved in state records"
    ]
    job.die(job.generation.ranks[2])
    job.advance_time(0.1)
    assert job.machine.replicas()["shards"][0]["copies"] == 2, "the replacement has no state yet"
    job.resume_all(step=3)
    assert job.machine.replicas()["shards"][0]["copies"] == 3
    assert len([a for a in of(Log, job.past) if a.text.startswith("state: ")]) == 2


def test_summary_is_not_logged_during_a_restart() -> None:
    """The last description may be in flight when a rank dies during setup."""
    job = of_two_nodes()
    *first, last = job.generation.ranks
    for rank in range(len(first)):
        job.send(StateDescribed(**{**fields(described(rank, 0)), "worker": first[rank]}))  # type: ignore[arg-type]
    job.machine.state.lifecycle.restart()
    job.send(StateDescribed(**{**fields(described(2, 0)), "worker": last}))  # type: ignore[arg-type]
    assert "state: " not in job.log_text()


def test_table_is_restored_from_the_ledger() -> None:
    from keepstep.core.actions import Persist

    job = of_two_nodes()
    describe_all_ranks(job)
    entries = of(Persist, job.past)
    resumed = JobMachine.resume(job.machine.config, entries)
    assert resumed.state.protection.replicas.complete
    past = past_replicas((entry.kind, entry.body) for entry in entries)
    assert past["complete"]
    assert past["shards"][0]["nodes"] == ["a", "b"]


def test_restart_and_non_members_contribute_nothing_to_the_table() -> None:
    job = of_two_nodes()
    describe_all_ranks(job)
    job.machine.state.lifecycle.restart()
    assert job.machine.replicas()["least_copies"] == 0
    job = Job(JobMachine(JobConfig(world_size=3, spares=1)))
    job.send(StateDescribed(**{**fields(described(0, 0)), "worker": 77}))  # type: ignore[arg-type]
    assert job.machine.replicas()["described_ranks"] == 0, "only members' descriptions count"
