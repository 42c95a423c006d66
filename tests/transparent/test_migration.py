"""Planned migration of unmodified scripts: no step is repeated or lost."""

from __future__ import annotations

import contextlib
from collections import Counter
from itertools import groupby
from pathlib import Path

import psutil

from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    Outcome,
    assert_equivalent,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.commands import command
from tests.transparent.harness.outcome import SentKill


def assert_every_segment_ran_once(outcome: Outcome) -> None:
    runs = Counter((one.rank, one.step) for one in outcome.announcements if one.place == "step")
    assert set(runs.values()) == {1}


def test_migration_survives_lost_targets_and_the_migrated_rank_stays_protected(tmp_path: Path) -> None:
    plan = [
        command("migrate", "--rank", "0"),
        command("migrate", "--rank", "1"),
        Kill(ranks=(0,), at="after the update"),
    ]
    job = JobDescription("appending.py", ["--doomed", "1"])
    outcome = run_protected(tmp_path / "protected", job, plan)
    maps = [generation["ranks"] for generation in outcome.ledger("generation")]
    workers = [worker for worker, _ in groupby(ranks[1] for ranks in maps)]
    assert workers[::2] == [1, 1], f"the source must resume when its target dies\n{outcome.describe()}"
    outcome.kills.append(SentKill(kill=Kill(), workers=(workers[1],), ranks=(1,), step=0, time_s=0.0))
    assert_equivalent(run_baseline(tmp_path / "baseline", job), outcome)
    assert_every_segment_ran_once(outcome)
    assert "was killed by SIGKILL while idle" in outcome.console
    assert not {0, 1} & set(maps[-1])
    assert not any(one["steps_lost"] for one in outcome.incidents)


def test_drained_node_can_be_switched_off_without_an_incident(tmp_path: Path) -> None:
    """The first node starts with the store, which the ranks use again when they exit."""

    def switch_off(run_dir: Path) -> None:
        agents = []
        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                if str(run_dir.with_name("run-node0")) in process.cmdline():
                    agents.append(process)
        [agent] = agents
        agent.kill()

    outcome = check(
        tmp_path, JobDescription("appending.py", nodes=2), [command("drain", "node0"), Call(4, switch_off)]
    )
    assert [incident["cause"] for incident in outcome.incidents] == ["migration"]


def test_drain_moves_a_rank_without_a_replica_and_its_mirror(tmp_path: Path) -> None:
    plan = [command("drain", "node0"), Kill(ranks=(0,), at="after the update")]
    outcome = check(tmp_path, JobDescription("appending.py", ["--sharded"], nodes=2), plan)
    assert_every_segment_ran_once(outcome)
    incident, failure = outcome.incidents
    assert failure["rebuilt_from_mirrors"] == {"0": "node1"}
    assert (incident["resolution"], incident["steps_lost"], incident["steps_recomputed"]) == ("moved", 0, 0)
    last_nodes = {one.rank: one.node for one in outcome.announcements}
    assert sorted(last_nodes.values()) == ["node1", "node2"]
