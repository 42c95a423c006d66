"""The shipped core on virtual workers: random faults, invariants after every event, then liveness."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.core.actions import Announce, Persist
from keepstep.core.events import AgentJoined, FailureReported
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.backfill import FillBook
from keepstep.core.state.migrations import Stage
from keepstep.core.worker.events import CollectiveFailed, CopyStarted, Interrupted, Publish
from keepstep.core.worker.machine import WorkerMachine, WorkerPhase
from keepstep.sim.cluster import Cluster
from keepstep.sim.fleet import Month, MonthCluster
from keepstep.sim.run import run_seed
from keepstep.sim.scenario import FAULT_KINDS, NODE_KINDS, story_of

SEEDS, PARTS = 10_000, 3  # a part for each process of `make test`: together they take less than a minute
MUTANT_SEEDS = 2_000


@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", range(PARTS))
def test_every_promise_holds_and_every_job_finishes(part: int) -> None:
    generations, seeds = 0, range(part, SEEDS, PARTS)
    for outcome in map(run_seed, seeds):
        assert not outcome.violation, f"{outcome.violation}\nrepeat with: {outcome.repeat_with}"
        generations += outcome.generations
    assert generations > 1.5 * len(seeds), "the stories have become too quiet to prove anything"


@pytest.mark.parametrize(
    "seed",
    [
        18540,  # a controller ends before a fill job is told to leave, and the world starts again without its slot
        27018,  # a spare parks while its node is cut off
        32904,  # a rank passes its last gate and ends while its node is cut off, and the node comes back
    ],
)
def test_seeds_that_once_broke_a_promise(seed: int) -> None:
    assert not run_seed(seed).violation


def test_planned_moves_compute_nothing_again_and_all_come_to_an_end() -> None:
    """Without faults; long enough for each of them."""
    moved = 0
    for seed in range(300):
        story = story_of(seed)
        if story.moves:
            cluster = Cluster(replace(story, steps=60, mishaps=()))
            cluster.run()
            closed = [entry.body for entry in cluster.ledger if entry.kind == "incident_closed"]
            assert all(body["steps_recomputed"] == 0 for body in closed), f"seed {seed}: {closed}"
            assert cluster.controller is not None
            left = cluster.controller.state.moves.by_rank.values()
            assert all(move.stage is Stage.ASKED for move in left), f"seed {seed}: {left}"
            moved += len(closed)
    assert moved > 40


def test_the_stories_hold_every_kind_of_fault_and_world() -> None:
    stories = [story_of(seed) for seed in range(500)]
    kinds = {mishap.kind for story in stories for mishap in story.mishaps}
    assert kinds == {*FAULT_KINDS, *NODE_KINDS}
    assert {story.name for story in stories} == {"ddp2", "ddp3", "hsdp4", "fsdp2", "uneven3"}


@pytest.mark.parametrize("seed", [1, 7, 42])
def test_a_seed_always_tells_the_same_story(seed: int) -> None:
    assert run_seed(seed, trace=True) == run_seed(seed, trace=True)


@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_one_command_repeats_a_seed_with_its_trace(hash_seed: str) -> None:
    outcome = run_seed(3, trace=True)
    done = subprocess.run(
        shlex.split(outcome.repeat_with),
        env={**os.environ, "PYTHONHASHSEED": hash_seed},  # no order of a set may matter
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "controller: generation 0" in done.stdout and "every promise held" in done.stdout
    assert done.stdout.startswith("\n".join(outcome.trace))


def test_the_command_names_the_python_that_is_there(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A fresh Debian has no `python`."""
    outcome = run_seed(3)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", str(tmp_path / ".venv" / "bin" / "python"))
    assert outcome.repeat_with == ".venv/bin/python -m keepstep.sim --seed 3 --trace"
    monkeypatch.setattr(sys, "executable", "/usr/bin/python3")
    assert outcome.repeat_with == "/usr/bin/python3 -m keepstep.sim --seed 3 --trace"


# ---- the simulator finds what it is there to find -------------------------------------------------


class DropsGradientsAtAFailedGate(WorkerMachine):
    def step(self, event):
        actions = super().step(event)
        if isinstance(event, CollectiveFailed) and self.phase is WorkerPhase.TURN:
            self.attempt = None
        return actions


class TurnsRoundInTheUpdate(WorkerMachine):
    def step(self, event):
        if isinstance(event, Interrupted) and self.masked:
            self.phase = WorkerPhase.TURN
        return super().step(event)


class CountsAHalfCopyAsState(WorkerMachine):
    def step(self, event):
        actions = super().step(event)
        if isinstance(event, CopyStarted) and self.phase is WorkerPhase.RECEIVE and self.verdict:
            self.has_state, self.step_count = True, self.verdict.target
            self.lineage, self.held_shard = self.verdict.lineage, self.shard
        return actions


class PublishesTheStepThatOnlyItHolds(WorkerMachine):
    def step(self, event):
        return [Publish(step=a.step + 1) if isinstance(a, Publish) else a for a in super().step(event)]


class AnnouncesBeforePersisting(JobMachine):
    def step(self, event, now_s):
        actions = super().step(event, now_s)
        return sorted(actions, key=lambda a: isinstance(a, Persist) and a.kind == "generation")


class IgnoresComplaints(JobMachine):
    def step(self, event, now_s):
        return [] if isinstance(event, FailureReported) else super().step(event, now_s)


class SeesNoFillJobs(FillBook):
    """The slots look free."""

    __slots__ = ()
    borrowed = property(lambda self: {})  # type: ignore[assignment]


class GivesRanksBesideFillJobs(JobMachine):
    def __init__(self, config):
        super().__init__(config)
        self.state.fill = SeesNoFillJobs()


class DoesNotTellAgain(JobMachine):
    def step(self, event, now_s):
        actions = super().step(event, now_s)
        if isinstance(event, AgentJoined):
            actions = [action for action in actions if not isinstance(action, Announce)]
        return actions


@pytest.mark.parametrize(
    ("mutant", "finding"),
    [
        (DropsGradientsAtAFailedGate, "was live in every shard"),
        (TurnsRoundInTheUpdate, ""),
        (CountsAHalfCopyAsState, "claims a state|does not hold"),
        (PublishesTheStepThatOnlyItHolds, "goes back from published step"),
        (AnnouncesBeforePersisting, "announced before it was durable"),
        (IgnoresComplaints, "does not resume"),
        (GivesRanksBesideFillJobs, "beside fill job|where"),
        (DoesNotTellAgain, ""),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_broken_rule_is_found(mutant: type, finding: str) -> None:
    kind = "worker_machine" if issubclass(mutant, WorkerMachine) else "job_machine"
    for seed in range(MUTANT_SEEDS):
        outcome = run_seed(seed, **{kind: mutant})
        if outcome.violation:
            assert not finding or any(part in outcome.violation for part in finding.split("|")), (
                outcome.violation
            )
            return
    pytest.fail(f"{mutant.__name__} survived {MUTANT_SEEDS} seeds")


def test_a_month_of_failures_at_many_times_the_published_rate() -> None:
    came = MonthCluster(Month(ranks=512, spares=32, rate=20.0, days=10.0, replicas=8)).run()
    assert came.failure_count > 20
    assert came.incidents and came.stalled_s > 0
    assert came.generations > came.incidents  # the first one is nobody's failure
