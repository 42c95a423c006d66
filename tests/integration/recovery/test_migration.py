"""Live migration of a rank loses and recomputes no steps, and preserves the losses."""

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
    FinishedJob,
    assert_identical,
    keepstep,
    reference,
    remote_options,
    run_job,
)
from tests.integration.paused_job import HELD, paused_job


def migrations(job: FinishedJob) -> list[dict[str, Any]]:
    return [body for body in job.ledger("incident_closed") if body["cause"] == "migration"]


COPY_PHASE = "is preparing to run rank"
PACE = ("--step-s", "0.05")
SINGLE_RANK = ("--parallel", "plain", "--clip", "--scaler", "--augment", "--samples", "4000", "--until", "90")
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
    "fully sharded without a replica, to a newly started worker": (
        (*HSDP, *PACE),
        2,
        "",
        1,
    ),
    "one rank whose update differs during warm-up": (
        (*SINGLE_RANK, "--live-only", *PACE),
        1,
        "warm",
        0,
    ),
}


@pytest.mark.timeout(240)
@pytest.mark.parametrize("name", CASES)
def test_migration_recomputes_no_steps(name: str, references: Path, tmp_path: Path) -> None:
    arguments, ranks, kind, rank = CASES[name]
    baseline = reference(references, arguments, ranks)
    with paused_job(
        tmp_path,
        arguments,
        ranks=ranks,
        spares=1 if kind else 0,
        KEEPSTEP_SLOTS=str(ranks + 1),
        TEST_LOG_HEAP_SCANS="1",
    ) as job:
        job.ready(kind)
        # The copy cannot finish while the job is paused, so the command's polling cannot miss that phase.
        code, progress = job.migrate(rank, pause_until=COPY_PHASE)
        ended = job.finish()
    assert code == 0, progress + ended.output
    assert COPY_PHASE in progress, progress
    first, then = (body["ranks"] for body in ended.ledger("generation"))
    (target,) = set(range(ranks + 1)) - set(first)
    assert then == [*first[:rank], target, *first[rank + 1 :]]
    assert f"rank {rank}: now runs on worker {target}" in progress
    assert_identical(baseline, ended)
    (incident,) = ended.ledger("incident_closed")
    assert (incident["cause"], incident["resolution"]) == ("migration", "moved")
    assert incident["steps_lost"] == incident["steps_recomputed"] == 0 and incident["bit_exact"]
    (moved,) = incident["evidence"]["moves"]
    assert (moved["rank"], moved["source"], moved["target"]) == (rank, first[rank], target)
    target_log = (ended.run_dir / "logs" / f"worker-{target}.stderr").read_text()
    scans = target_log.count("heap scan in keepstep.model_aware")
    assert scans == (kind == "hot"), "only an idle spare has time for one"
    update_differs = "--live-only" in arguments
    assert ("could not verify the last step's update" in ended.worker_log()) == update_differs, (
        ended.worker_log()
    )
    if update_differs:
        assert incident["transfer_bytes"] >= moved["copied_bytes"], "the full state must be transferred"
    elif moved["copied_bytes"]:  # AdamW has two moments per parameter, so gradients are a third of the state
        assert incident["transfer_bytes"] < 0.4 * moved["copied_bytes"], (
            "more than the gradients were transferred at the switch"
        )
    retired = [note for note in ended.ledger("note") if note["about"] == "retired"]
    assert [note["worker"] for note in retired] == [first[rank]]


def test_target_death_during_preparation_does_not_disturb_training(references: Path, tmp_path: Path) -> None:
    # On a busy machine the pre-copy does not fit into a 10 ms step and is deferred until after the switch.
    arguments = (*CASES["ddp with BatchNorm, a hot spare"][0], "--step-s", "0.05")
    baseline = reference(references, arguments, 2)
    with paused_job(tmp_path, arguments, ranks=2, spares=2) as job:
        job.ready("hot", 2)
        target = job.worker(2)
        os.kill(target, signal.SIGSTOP)  # keeps it from finishing its preparation
        job.ask("moves", rank=1, reason="a test", by="a test")
        job.wait_for(lambda s: any(m["stage"] == "preparing" for m in s["moves"]), "a target")
        # On a busy machine the other spare may have replaced the stopped target before the command starts.
        assert re.search(r"migrating rank 1 to worker [23]: \w+ \(a test\)", job.cli("status"))
        with contextlib.suppress(ProcessLookupError):
            os.kill(target, signal.SIGKILL)
        job.resume()
        job.wait_for(lambda s: not s["moves"] and s["generation"] == 1, "the move to the other spare")
        ended = job.finish()
        shown = job.cli("incidents", "show", "1")
    assert "rank 1: worker 1 -> 3: a test" in shown and "pre-copied in" in shown
    assert "from the request to the switch" in shown and "SIGKILL" not in shown
    assert_identical(baseline, ended)
    (incident,) = ended.ledger("incident_closed")
    assert incident["cause"] == "migration", f"{incident['reason']}\n{ended.output}\n{ended.worker_log()}"
    assert incident["steps_recomputed"] == 0
    assert [body["ranks"] for body in ended.ledger("generation")] == [[0, 1], [0, 3]]


def test_source_death_during_migration_is_recovered_by_the_target(references: Path, tmp_path: Path) -> None:
    arguments = CASES["ddp with BatchNorm, a hot spare"][0]
    baseline = reference(references, arguments, 2)
    with paused_job(tmp_path, arguments, ranks=2, spares=2) as job:
        job.ready("hot", 2)
        job.ask("moves", rank=1, reason="a test", by="a test")
        job.wait_for(lambda s: any(m["stage"] == "preparing" for m in s["moves"]), "a target")
        os.kill(job.worker(1), signal.SIGKILL)
        job.resume()
        ended = job.finish()
    assert_identical(baseline, ended)
    (incident,) = ended.ledger("incident_closed")
    assert (incident["cause"], incident["resolution"]) == ("death", "rebuilt") and incident["steps_lost"] == 0
    assert [body["ranks"] for body in ended.ledger("generation")] == [[0, 1], [0, 2]]


def test_target_or_source_death_during_the_switch_loses_no_steps(references: Path, tmp_path: Path) -> None:
    """First the target dies and the source takes its rank back. With the next target, the source dies."""
    arguments = CASES["ddp with BatchNorm, a hot spare"][0]
    baseline = reference(references, arguments, 2)
    with paused_job(tmp_path, arguments, ranks=2, spares=2) as job:
        job.ready("hot", 2)
        job.ask("moves", rank=1, reason="a test", by="a test")
        step, first = job.step_until_switching(HELD, rank=1)
        os.kill(job.worker(first), signal.SIGKILL)
        job.wait_for(lambda s: s["generation"] == 2, "the source to take its rank back")
        step, second = job.step_until_switching(step + 1, rank=1, earlier=first)
        os.kill(job.worker(1), signal.SIGKILL)
        job.resume()
        ended = job.finish()
    assert_identical(baseline, ended)
    maps = [body["ranks"] for body in ended.ledger("generation")]
    assert maps[:4] == [[0, 1], [0, first], [0, 1], [0, second]] and maps[-1] == [0, second]
    assert sum(body["steps_lost"] for body in ended.ledger("incident_closed")) == 0


def test_source_with_an_aborted_step_sends_its_state_from_the_start_of_the_step(tmp_path: Path) -> None:
    """Another rank stalls during the switch, so the source has started a step that it cannot finish."""
    arguments = (*CASES["ddp with BatchNorm, a hot spare"][0], "--counters")
    with paused_job(tmp_path, arguments, ranks=2, spares=2) as job:
        job.ready("hot", 2)
        job.ask("moves", rank=1, reason="a test", by="a test")
        job.step_until_switching(HELD, rank=1)
        os.kill(job.worker(0), signal.SIGSTOP)
        job.resume()
        ended = job.finish()
    assert ended.status == 0, ended.output
    first, then = [body["ranks"] for body in ended.ledger("generation")][0::2]
    assert first == [0, 1] and set(then) == {2, 3}, "both ranks must be replaced, from the source's state"
    output = "".join(path.read_text() for path in (job.run_dir / "logs").glob("worker-[23].stdout"))
    assert output.count(" totals 90 ") == 2, output  # each batch was counted once


def test_state_too_large_for_one_step_is_copied_after_the_switch(tmp_path: Path) -> None:
    """Each step reaches its update within milliseconds and sleeps after it.

    The source waits 50 ms for a copy in progress, so 1 GB would only fit at 20 GB/s, checksums included.
    """
    arguments = ("--parallel", "ddp", "--frozen-mb", "1000", "--no-loader", "--until", "60")
    unmirrored = ("--redundancy", "off")  # checksums for a mirror would lengthen each step
    baseline = run_job(tmp_path / "baseline", arguments, ranks=1, options=unmirrored)
    with paused_job(tmp_path, (*arguments, *HOT, "--step-s", "0.1"), ranks=1, options=unmirrored) as job:
        job.ready("hot")
        job.resume()
        job.ask("moves", rank=0, reason="a test", by="a test")
        ended = job.finish()
    assert_identical(baseline, ended)
    (incident,) = ended.ledger("incident_closed")
    (moved,) = incident["evidence"]["moves"]
    assert not moved["fits"] and "a step is too short" in ended.worker_log()
    assert incident["resolution"] == "moved" and incident["steps_recomputed"] == 0
    assert incident["transfer_bytes"] > 1000e6


def test_invalid_migration_requests_get_one_line_errors(tmp_path: Path) -> None:
    with paused_job(tmp_path, (*SINGLE_RANK, *PACE), ranks=1, spares=0) as job:
        job.wait_for(lambda s: s["step"] >= HELD, "the first steps")
        for body, text in (
            ({"rank": 7}, "there is no rank 7: this job has ranks 0 to 0"),
            ({"rank": 0, "to": "node9"}, "there is no node node9: the nodes are node0"),
            ({"rank": 0, "to": "node0"}, "node node0 is full"),
        ):
            with pytest.raises(UsageError, match=text):
                job.ask("moves", **body)
        output = job.cli("migrate", "--rank", "0", "--to", "node9", code=2)
        assert len(output.splitlines()) == 1 and "there is no node node9" in output
        output = keepstep("migrate", "--rank", "0", *remote_options(job.run_dir, "token.read"), code=2)
        assert len(output.splitlines()) == 1 and "this token is read-only" in output
        job.ask("moves", rank=0)
        with pytest.raises(UsageError, match="rank 0 is already migrating"):
            job.ask("moves", rank=0)
        with pytest.raises(UsageError, match="node node0 is not being drained"):
            job.ask("undrains", node="node0")
        job.wait_for(lambda s: s["moves"][0]["waits"] == "a spare", "the migration to wait for a spare")
