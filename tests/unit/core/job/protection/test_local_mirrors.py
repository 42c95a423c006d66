"""Mirrors in their ranks' own agents: where they go in failures and drains, and what the status says."""

from __future__ import annotations

from typing import Any

import pytest

from keepstep.client.views.status import summary_lines
from keepstep.core.actions import EndJob, Log, SweepMirrors
from keepstep.core.events import AgentJoined, DrainRequested, LeaveAnnounced, Progressed
from tests.unit.core.cluster import place
from tests.unit.core.harness import Job, of
from tests.unit.core.job.protection.test_mirrors import THREE, assigned, covered, described, report

TWO = {"a": 1, "b": 1}


def local(nodes: dict[str, int], shards: str = "xy", **options: Any) -> Job:
    return covered(nodes, shards, redundancy="local", **options)


def status(job: Job) -> dict[str, Any]:
    return job.machine.snapshot()["mirrors"]


def replace_rank(job: Job, rank: int) -> None:
    job.die(job.generation.ranks[rank])
    job.advance_time(0.2)


def shut_down(job: Job, nodes: str) -> None:
    for node in nodes:
        job.send(LeaveAnnounced(node=node, reason="SIGTERM"))
        job.advance_time(0.5)
    job.advance_time(3.0)


@pytest.mark.parametrize(("shards", "nodes"), [("wxyz", "aabb"), ("xxyy", "aabb"), ("xyxy", "")])
def test_ranks_without_a_replica_on_another_node_are_mirrored(shards: str, nodes: str) -> None:
    assert assigned(local({"a": 2, "b": 2}, shards)) == dict(enumerate(nodes))


def test_a_refused_mirror_goes_to_another_node() -> None:
    job = local(TWO)
    report(job, 0, "refused")
    assert assigned(job) == {0: "b", 1: "b"}


def test_the_old_node_is_needed_until_the_mirror_has_followed_its_rank() -> None:
    job = local(THREE)
    replace_rank(job, 1)
    job.resume_all(6)
    assert assigned(job) == {0: "a", 1: "c"}
    assert (status(job)["local_ranks"], status(job)["needed_nodes"]) == ([0], ["a", "b"])
    report(job, 1)
    assert (status(job)["local_ranks"], status(job)["needed_nodes"]) == ([0, 1], ["a", "c"])


def test_nodes_without_ranks_learn_the_progress_only_after_the_recovery() -> None:
    job = local(THREE)
    replace_rank(job, 1)
    progress = Progressed(worker=job.generation.ranks[0], generation=1, step=6, published=6)
    assert not of(SweepMirrors, job.send(progress, after_s=2.0))
    job.resume_all(6)
    assert of(SweepMirrors, job.past)[-1] == SweepMirrors(node="b", generation=1, published=6)
    assert not of(SweepMirrors, job.send(progress, after_s=2.0))


def test_a_replacement_prefers_the_node_of_its_local_mirror() -> None:
    job = local({"a": 2, "b": 2}, ranks_per_node=1)
    node = place(job, 1)
    replace_rank(job, 1)
    assert place(job, 1) == node


def test_a_whole_node_is_replaced_from_its_own_mirrors() -> None:
    job = local({"a": 2, "b": 2, "c": 2}, "wxyz", replace_unit="node")
    replace_rank(job, 2)
    assert [place(job, rank) for rank in range(4)] == list("aacc")


@pytest.mark.parametrize("is_drained", [False, True])
def test_mirrors_leave_a_node_only_while_it_shuts_down(is_drained: bool) -> None:
    job = local(TWO)
    if is_drained:
        job.send(DrainRequested(node="b"))
        job.advance_time(5.0)
        assert assigned(job)[1] == "b"
    shut_down(job, "b")
    assert assigned(job)[1] == "a"
    job.send(AgentJoined(node="b", slots=1, peer="b:7", workers=job.generation.ranks[1:]))
    job.advance_time(0.2)
    assert assigned(job)[1] == "b"


def test_mirrors_stay_if_all_nodes_shut_down() -> None:
    job = local(TWO)
    shut_down(job, "ab")
    assert assigned(job) == {0: "a", 1: "b"}


def test_a_mirror_becomes_local_before_the_only_other_node_leaves() -> None:
    job = covered(TWO, "x")
    shut_down(job, "b")
    assert assigned(job) == {0: "a"}


def test_status_names_a_mirror_that_is_local_as_a_last_resort() -> None:
    job = covered(TWO, "xy")
    assert not status(job)["local_ranks"] and not status(job)["needed_nodes"]
    report(job, 1, "refused")
    report(job, 1)
    line = "local mirrors (rank 1) cover a crash, a hang, a broken GPU and a drain, but not a lost host"
    assert line in summary_lines({"mirrors": status(job)})
    job.send(AgentJoined(node="c", slots=1, peer="c:7"))
    job.advance_time(0.2)
    assert assigned(job)[1] == "c"
    assert status(job)["local_ranks"] == job.machine.replicas()["mirrors"]["local_ranks"] == [1]


@pytest.mark.parametrize(("redundancy", "levels"), [("local", ["warning"]), ("auto", [])])
def test_local_mirrors_without_checkpoints_get_a_warning(redundancy: str, levels: list[str]) -> None:
    job = described(TWO, "xy", redundancy=redundancy)
    assert [line.level for line in of(Log, job.past) if "set --checkpoint-dir" in line.text] == levels


def test_requested_local_mirrors_satisfy_required_protection() -> None:
    job = local(THREE, require_protection=True)
    assert status(job)["local_ranks"] == [0, 1] and not of(EndJob, job.past)
