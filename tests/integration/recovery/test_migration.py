"""A rank is moved while its player lives: nothing is lost, nothing computed again, and the losses stay the same."""

from __future__ import annotations

import contextlib
import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from keepstep.errors import UsageError
from tests.integration.jobs import (
    HOT,
    HSDP,
    Job,
    assert_identical,
    from_elsewhere,
    keepstep,
    reference,
)
from tests.integration.migrating import HELD, moving


def migrations(job: Job) -> list[dict[str, Any]]:
    return [body for body in job.ledger("incident_closed") if body["cause"] == "migration"]


PACE = ("--step-s", "0.05")
ALONE = ("--parallel", "plain", "--clip", "--scaler", "--augment", "--samples", "4000", "--until", "90")
CASES = {
    "ddp with BatchNorm, a hot spare": (
        ("--parallel", "ddp", "--norm", "--samples", "4000", "--until", "90", *HOT, *PACE),
        2,
        "hot",
        1,
    ),
    "hsdp, a warm spare, a loader and dropped samples": (
        (*HSDP, *PACE),
        4,
        "warm",
        2,
    ),
    "fully sharded, so without a replica, to a worker that is started for it": (
        (*HSDP, *PACE),
        2,
        "",
        1,
    ),
    "one rank whose update is another in the sandbox": (
        (*ALONE, "--live-only", *PACE),
        1,
        "warm",
        0,
    ),
}


@pytest.mark.timeout(240)
@pytest.mark.parametrize("name", CASES)
def test_a_rank_moves_and_nobody_computes_anything_again(name: str, references: Path, tmp_path: Path) -> None:
    arguments, ranks, kind, rank = CASES[name]
    undisturbed = reference(references, arguments, ranks)
    with moving(
        tmp_path, arguments, ranks=ranks, spares=1 if kind else 0, KEEPSTEP_SLOTS=str(ranks + 1)
    ) as job:
        job.ready(kind)
        code, told = job.migrate(rank)
        ended = job.finish()
    assert code == 0, told + ended.output
    assert "copies its state; training goes on" in told or "is the target" in told
    first, then = (body["ranks"] for body in ended.ledger("generation"))
    (target,) = set(range(ranks + 1)) - set(first)
    assert then == [*first[:rank], target, *first[rank + 1 :]]
    assert f"rank {rank}: played by worker {target}" in told
    assert_identical(undisturbed, ended)
    (incident,) = ended.ledger("incident_closed")
    assert (incident["cause"], incident["resolution"]) == ("migration", "moved")
    assert incident["steps_lost"] == incident["steps_recomputed"] == 0 and incident["bit_exact"]
    (moved,) = incident["evidence"]["moves"]
    assert (moved["rank"], moved["source"], moved["target"]) == (rank, first[rank], target)
    told_apart = "--live-only" in arguments
    assert ("cannot be relied on" in ended.worker_log()) == told_apart, ended.worker_log()
    if told_apart:
        assert incident["transfer_bytes"] >= moved["copied_bytes"], "the whole state is sent after all"
    elif moved["copied_bytes"]:  # AdamW keeps two values beside each parameter: a third of it is gradients
        assert incident["transfer_bytes"] < 0.4 * moved["copied_bytes"], (
            "more than gradients crossed at the boundary"
        )
    retired = [note for note in ended.ledger("note") if note["about"] == "retired"]
    assert [note["worker"] for note in retired] == [first[rank]]


def test_a_target_that_dies_while_it_is_prepared_is_never_noticed(references: Path, tmp_path: Path) -> None:
    # On a busy machine the copy does not fit into a step of ten milliseconds, and is made after the switch.
    arguments = (*CASES["ddp with BatchNorm, a hot spare"][0], "--step-s", "0.05")
    undisturbed = reference(references, arguments, 2)
    with moving(tmp_path, arguments, ranks=2, spares=2) as job:
        job.ready("hot", 2)
        target = job.worker(2)
        os.kill(target, signal.SIGSTOP)  # it will not get far
        job.ask("moves", rank=1, reason="a test", by="a test")
        job.wait_for(lambda s: any(m["stage"] == "preparing" for m in s["moves"]), "a target")
        # On a busy machine the stopped one is ended, and the other spare in its place, before the command has started.
        assert re.search(r"rank 1 moves to worker [23]: \w+ \(a test\)", job.told("status"))
        with contextlib.suppress(ProcessLookupError):
            os.kill(target, signal.SIGKILL)
        job.free()
        job.wait_for(lambda s: not s["moves"] and s["generation"] == 1, "the move to the other spare")
        ended = job.finish()
        story = job.told("incidents", "show", "1")
    assert "rank 1: worker 1 -> 3: a test" in story and "copied ahead in" in story
    assert "from the request to the switch" in story and "SIGKILL" not in story
    assert_identical(undisturbed, ended)
    (incident,) = ended.ledger("incident_closed")
    assert incident["cause"] == "migration", f"{incident['reason']}\n{ended.output}\n{ended.worker_log()}"
    assert incident["steps_recomputed"] == 0
    assert [body["ranks"] for body in ended.ledger("generation")] == [[0, 1], [0, 3]]


def test_a_source_that_dies_on_the_way_is_a_crash_and_its_target_takes_over(
    references: Path, tmp_path: Path
) -> None:
    arguments = CASES["ddp with BatchNorm, a hot spare"][0]
    undisturbed = reference(references, arguments, 2)
    with moving(tmp_path, arguments, ranks=2, spares=2) as job:
        job.ready("hot", 2)
        job.ask("moves", rank=1, reason="a test", by="a test")
        job.wait_for(lambda s: any(m["stage"] == "preparing" for m in s["moves"]), "a target")
        os.kill(job.worker(1), signal.SIGKILL)
        job.free()
        ended = job.finish()
    assert_identical(undisturbed, ended)
    (incident,) = ended.ledger("incident_closed")
    assert (incident["cause"], incident["resolution"]) == ("death", "rebuilt") and incident["steps_lost"] == 0
    assert [body["ranks"] for body in ended.ledger("generation")] == [[0, 1], [0, 2]]


def test_a_death_in_the_switch_costs_nothing_whoever_dies(references: Path, tmp_path: Path) -> None:
    """First the target: the source takes its rank back. Then, with the next target, the source."""
    arguments = CASES["ddp with BatchNorm, a hot spare"][0]
    undisturbed = reference(references, arguments, 2)
    with moving(tmp_path, arguments, ranks=2, spares=2) as job:
        job.ready("hot", 2)
        job.ask("moves", rank=1, reason="a test", by="a test")
        step, first = job.step_until_switching(HELD, rank=1)
        os.kill(job.worker(first), signal.SIGKILL)
        job.wait_for(lambda s: s["generation"] == 2, "the source to take its rank back")
        step, second = job.step_until_switching(step + 1, rank=1, earlier=first)
        os.kill(job.worker(1), signal.SIGKILL)
        job.free()
        ended = job.finish()
    assert_identical(undisturbed, ended)
    maps = [body["ranks"] for body in ended.ledger("generation")]
    assert maps[:4] == [[0, 1], [0, first], [0, 1], [0, second]] and maps[-1] == [0, second]
    assert sum(body["steps_lost"] for body in ended.ledger("incident_closed")) == 0


def test_a_source_whose_step_is_broken_off_gives_its_state_as_the_step_found_it(tmp_path: Path) -> None:
    """Another rank stands still while all are to switch: the source has begun a step that it will not end."""
    arguments = (*CASES["ddp with BatchNorm, a hot spare"][0], "--counters")
    with moving(tmp_path, arguments, ranks=2, spares=2) as job:
        job.ready("hot", 2)
        job.ask("moves", rank=1, reason="a test", by="a test")
        job.step_until_switching(HELD, rank=1)
        os.kill(job.worker(0), signal.SIGSTOP)
        job.free()
        ended = job.finish()
    assert ended.status == 0, ended.output
    first, then = [body["ranks"] for body in ended.ledger("generation")][0::2]
    assert first == [0, 1] and set(then) == {2, 3}, "nobody is left but the source, which only gives"
    said = "".join(path.read_text() for path in (job.run_dir / "logs").glob("worker-[23].stdout"))
    assert said.count(" totals 90 ") == 2, said  # each batch was counted once


def test_a_state_that_does_not_fit_into_a_step_is_copied_after_the_switch(
    references: Path, tmp_path: Path
) -> None:
    """200 MB, and a few milliseconds from a step's start to its update: what a step lasts comes behind that."""
    arguments = ("--parallel", "ddp", "--frozen-mb", "200", "--no-loader", "--until", "60")
    undisturbed = reference(references, arguments, 1)
    with moving(tmp_path, (*arguments, *HOT, "--step-s", "0.1"), ranks=1) as job:
        job.ready("hot")
        job.free()
        job.ask("moves", rank=0, reason="a test", by="a test")
        ended = job.finish()
    assert_identical(undisturbed, ended)
    (incident,) = ended.ledger("incident_closed")
    (moved,) = incident["evidence"]["moves"]
    assert not moved["fits"] and "a step is too short" in ended.worker_log()
    assert incident["resolution"] == "moved" and incident["steps_recomputed"] == 0
    assert incident["transfer_bytes"] > 200e6


def test_what_cannot_be_moved_is_one_line(tmp_path: Path) -> None:
    with moving(tmp_path, (*ALONE, *PACE), ranks=1, spares=0) as job:
        job.wait_for(lambda s: s["step"] >= HELD, "the first steps")
        for body, text in (
            ({"rank": 7}, "there is no rank 7: this job has ranks 0 to 0"),
            ({"rank": 0, "to": "node9"}, "there is no node node9: the nodes are node0"),
            ({"rank": 0, "to": "node0"}, "node node0 is full"),
        ):
            with pytest.raises(UsageError, match=text):
                job.ask("moves", **body)
        said = job.told("migrate", "--rank", "0", "--to", "node9", code=2)
        assert len(said.splitlines()) == 1 and "there is no node node9" in said
        said = keepstep("migrate", "--rank", "0", *from_elsewhere(job.run_dir, "token.read"), code=2)
        assert len(said.splitlines()) == 1 and "this token may only read" in said
        job.ask("moves", rank=0)
        with pytest.raises(UsageError, match="rank 0 is moving already"):
            job.ask("moves", rank=0)
        with pytest.raises(UsageError, match="node node0 is not being drained"):
            job.ask("undrains", node="node0")
        job.wait_for(lambda s: s["moves"][0]["waits"] == "a spare", "the word that a spare is missing")
