"""The production core with simulated workers: random faults, invariants after every event, then liveness."""

from __future__ import annotations

import itertools
import os
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.core.actions import Announce, Persist
from keepstep.core.events import AgentJoined, FailureReported
from keepstep.core.failure_reports import RESTORE_CRASHED
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.scheduling.backfill import BackfillQueue
from keepstep.core.state.scheduling.migrations import MigrationStage
from keepstep.core.worker.events import CollectiveFailed, CopyStarted, Interrupted, Publish
from keepstep.core.worker.machine import WorkerMachine, WorkerPhase
from keepstep.sim.cluster.cluster import Cluster
from keepstep.sim.cluster.run import run_seed
from keepstep.sim.cluster.scenario import FAULT_KINDS, NODE_KINDS, Scenario, ScenarioFault, generate_scenario
from keepstep.sim.cluster.virtual_worker import VirtualWorker
from keepstep.sim.fleet import FleetConfig, FleetSimulation

SEEDS = 10_000
PARTS = 5  # the gate runs the first
MUTANT_SEEDS = 2_000


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "part", [0, *(pytest.param(part, marks=pytest.mark.extended) for part in range(1, PARTS))]
)
def test_invariants_hold_and_all_jobs_finish(part: int) -> None:
    generations, seeds = 0, range(part, SEEDS, PARTS)
    for outcome in map(run_seed, seeds):
        assert not outcome.violation, f"{outcome.violation}\nrepeat with: {outcome.repeat_with}"
        generations += outcome.generations
    assert generations > 1.5 * len(seeds), "the scenarios cause too few recoveries to be meaningful"


@pytest.mark.parametrize(
    "seed",
    [
        18540,  # the controller crashes before stopping a backfill job, and the job restarts without that slot
        27018,  # a spare becomes idle while its node is partitioned
        32904,  # a rank passes its last barrier and exits while its node is partitioned, and the node returns
    ],
)
def test_regression_seeds(seed: int) -> None:
    assert not run_seed(seed).violation


@pytest.mark.slow
def test_planned_migrations_complete_without_recomputing_steps() -> None:
    """Run without faults, and with enough steps for every migration."""
    moved = 0
    for seed in range(300):
        scenario = generate_scenario(seed)
        if scenario.moves:
            cluster = Cluster(replace(scenario, steps=60, faults=()))
            cluster.run()
            closed = [entry.body for entry in cluster.ledger if entry.kind == "incident_closed"]
            assert all(body["steps_recomputed"] == 0 for body in closed), f"seed {seed}: {closed}"
            assert cluster.controller is not None
            left = cluster.controller.state.moves.by_rank.values()
            assert all(move.stage is MigrationStage.ASKED for move in left), f"seed {seed}: {left}"
            moved += len(closed)
    assert moved > 40


@pytest.mark.slow
def test_mirrors_survive_any_one_fault_and_are_complete_again_afterwards() -> None:
    rebuilds = 0
    for seed, kind in itertools.product(range(12), ("kill", "suspect", "controller", *NODE_KINDS)):
        scenario = Scenario(
            seed=seed,
            name="fsdp2",
            shards=("a", "b"),
            spares=1,
            free_slots=3,
            nodes=2,
            steps=40,
            mirrors=True,
            faults=(ScenarioFault(kind=kind, at_event=200 + seed, pool_name="member", pick=seed % 2 / 2),),
        )
        cluster = Cluster(scenario)
        cluster.run()
        closed = [entry.body for entry in cluster.ledger if entry.kind == "incident_closed"]
        assert not any(body["steps_lost"] for body in closed), f"{kind}, seed {seed}: {closed}"
        assert cluster.controller is not None
        assert cluster.controller.snapshot()["mirrors"]["covered"] == 2, f"{kind}, seed {seed}"
        rebuilds += sum("rebuilt_from_mirrors" in body for body in closed)
    assert rebuilds >= 36


@pytest.mark.slow
def test_restore_that_always_raises_costs_two_generations_and_a_rollback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(worker: VirtualWorker, source: object = None) -> None:
        worker.handle(CollectiveFailed(reason=f"{RESTORE_CRASHED}: RuntimeError"))

    monkeypatch.setattr(VirtualWorker, "copy_completed", fail)
    monkeypatch.setattr(VirtualWorker, "_finish_rebuild", fail)
    for seed, shards in itertools.product(range(12), (("a", "b"), ("a", "a"))):
        kill = ScenarioFault(kind="kill", at_event=200 + seed, pool_name="member", pick=seed % 2 / 2)
        scenario = Scenario(
            seed=seed,
            name="pair",
            shards=shards,
            spares=1,
            free_slots=3,
            nodes=2,
            steps=40,
            mirrors=True,
            faults=(kill,),
        )
        cluster = Cluster(scenario)
        cluster.run()
        is_fresh = [generation.fresh for generation in cluster.invariants.maps.values()]
        assert is_fresh == [True, False, False, True], f"seed {seed}, shards {shards}"


def test_scenarios_cover_all_fault_kinds_and_layouts() -> None:
    scenarios = [generate_scenario(seed) for seed in range(500)]
    kinds = {fault.kind for scenario in scenarios for fault in scenario.faults}
    assert kinds == {*FAULT_KINDS, *NODE_KINDS}
    assert {scenario.name for scenario in scenarios} == {"ddp2", "ddp3", "hsdp4", "fsdp2", "uneven3"}


@pytest.mark.parametrize("seed", [1, 7, 42])
def test_seed_is_deterministic(seed: int) -> None:
    assert run_seed(seed, trace=True) == run_seed(seed, trace=True)


@pytest.mark.slow
@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_reproduction_command_prints_the_same_trace(hash_seed: str) -> None:
    outcome = run_seed(3, trace=True)
    done = subprocess.run(
        shlex.split(outcome.repeat_with),
        env={**os.environ, "PYTHONHASHSEED": hash_seed},  # set iteration order must not matter
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "all ranks start at step 0" in done.stdout and "all invariants held" in done.stdout
    assert done.stdout.startswith("\n".join(outcome.trace))


def test_reproduction_command_uses_the_running_interpreter(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A fresh Debian has no `python`."""
    outcome = run_seed(3)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", str(tmp_path / ".venv" / "bin" / "python"))
    assert outcome.repeat_with == ".venv/bin/python -m keepstep.sim --seed 3 --trace"
    monkeypatch.setattr(sys, "executable", "/usr/bin/python3")
    assert outcome.repeat_with == "/usr/bin/python3 -m keepstep.sim --seed 3 --trace"


# ---- mutation tests: the simulator detects injected bugs ------------------------------------------


class DropsGradientsAtAFailedBarrier(WorkerMachine):
    def step(self, event):
        actions = super().step(event)
        if isinstance(event, CollectiveFailed) and self.phase is WorkerPhase.ABORTING:
            self.attempt = None
        return actions


class AbortsDuringTheUpdate(WorkerMachine):
    def step(self, event):
        if isinstance(event, Interrupted) and self.masked:
            self.phase = WorkerPhase.ABORTING
        return super().step(event)


class CountsPartialCopyAsState(WorkerMachine):
    def step(self, event):
        actions = super().step(event)
        if isinstance(event, CopyStarted) and self.phase is WorkerPhase.RECEIVE and self.recovery_plan:
            self.has_state, self.step_count = True, self.recovery_plan.target
            self.lineage, self.held_shard = self.recovery_plan.lineage, self.shard
        return actions


class PublishesUncommittedStep(WorkerMachine):
    def step(self, event):
        return [Publish(step=a.step + 1) if isinstance(a, Publish) else a for a in super().step(event)]


class AnnouncesBeforePersisting(JobMachine):
    def step(self, event, now_s):
        actions = super().step(event, now_s)
        return sorted(actions, key=lambda a: isinstance(a, Persist) and a.kind == "generation")


class IgnoresFailureReports(JobMachine):
    def step(self, event, now_s):
        return [] if isinstance(event, FailureReported) else super().step(event, now_s)


class HidesBackfillJobs(BackfillQueue):
    """Makes slots with backfill jobs look free."""

    __slots__ = ()
    by_slot = property(lambda self: {})  # type: ignore[assignment]


class IgnoresBackfillJobs(JobMachine):
    def __init__(self, config):
        super().__init__(config)
        self.state.fill = HidesBackfillJobs()


class DoesNotReannounce(JobMachine):
    def step(self, event, now_s):
        actions = super().step(event, now_s)
        if isinstance(event, AgentJoined):
            actions = [action for action in actions if not isinstance(action, Announce)]
        return actions


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "finding"),
    [
        (DropsGradientsAtAFailedBarrier, "was live in every shard"),
        (AbortsDuringTheUpdate, ""),
        (CountsPartialCopyAsState, "claims to have state|missing or torn"),
        (PublishesUncommittedStep, "goes back from published step"),
        (AnnouncesBeforePersisting, "announced before it was durable"),
        (IgnoresFailureReports, "not resume"),
        (IgnoresBackfillJobs, "on the slot of backfill job|where"),
        (DoesNotReannounce, ""),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_mutant_is_detected(mutant: type, finding: str) -> None:
    kind = "worker_machine" if issubclass(mutant, WorkerMachine) else "job_machine"
    for seed in range(MUTANT_SEEDS):
        outcome = run_seed(seed, **{kind: mutant})
        if outcome.violation:
            assert not finding or any(part in outcome.violation for part in finding.split("|")), (
                outcome.violation
            )
            return
    pytest.fail(f"{mutant.__name__} survived {MUTANT_SEEDS} seeds")


@pytest.mark.slow
def test_large_job_survives_twenty_times_the_published_failure_rate() -> None:
    result = FleetSimulation(FleetConfig(ranks=512, spares=32, rate=20.0, days=10.0, replicas=8)).run()
    assert result.failure_count > 20
    assert result.incidents and result.stalled_s > 0
    assert result.generations > result.incidents  # the first generation has no incident
