"""Ranks without a replica are rebuilt from their mirrors, and the job stays bit-identical to its baseline.

Each class runs one job through many fault scenarios, and each test checks one scenario.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.integration.fault_injection import JobResult, Scenario, run_scenarios
from tests.integration.jobs import (
    SCRIPT,
    FinishedJob,
    assert_identical,
    reference,
    run_cli_while_training,
    run_job,
)
from tests.integration.paused_job import HELD, paused_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

SHARDED = str(SCRIPT.with_name("sharded.py"))
# On a slow machine the mirrors may be assigned late, so each job's first kill follows an acknowledgement.
POSITIONS = ("gate", "forward", "backward", "after_gate", "update", "block_end", "between")


def kill(name: str, *faults: str, spares: int = 1, remainder: int | None = None) -> Scenario:
    """Return a scenario for faults written as "RANK STEP POSITION". `remainder` is that of the step and 5."""
    texts = ["rank={},step={},at={}".format(*fault.split()) for fault in faults]
    return Scenario(
        name=name, faults=tuple(texts), spares=spares, at=lambda step: remainder in (None, step % 5)
    )


def at(*positions: str) -> tuple[Scenario, ...]:
    return tuple(kill(position, f"{n % 2} +0 {position}") for n, position in enumerate(positions))


class MirroredJob:
    """Runs `scenarios`. With `repeats_step`, a kill after the commit barrier may rebuild all ranks."""

    flags: tuple[str, ...]
    scenarios: tuple[Scenario, ...]
    repeats_step = False
    steps: int
    ranks, spares, symmetric = 2, 1, True

    @pytest.fixture(scope="class")
    @classmethod
    def result(
        cls, references: Path, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
    ) -> JobResult:
        return run_scenarios(
            tmp_path_factory.mktemp(request.node.name),
            references,
            (SHARDED, *cls.flags, "--until", str(cls.steps)),
            cls.scenarios,
            ranks=cls.ranks,
            spares=cls.spares,
            symmetric=cls.symmetric,
        )

    def test_killed_rank_is_rebuilt_exactly(self, name: str, result: JobResult) -> None:
        incidents = result.assert_recovered(name, recomputed_max=None)
        assert incidents
        for incident in incidents:
            assert (incident["resolution"], incident["bit_exact"]) == ("rebuilt", True), incident
            assert incident["rebuilt_from_mirrors"], incident
            assert 1 <= incident["steps_recomputed"] <= 2, incident
        if name in POSITIONS and not self.repeats_step:
            assert len(incidents[0]["rebuilt_from_mirrors"]) == 1, incidents[0]

    def test_whole_run_matches_baseline(self, result: JobResult) -> None:
        result.assert_matches_baseline()


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "name" in metafunc.fixturenames:
        metafunc.parametrize("name", [scenario.name for scenario in metafunc.cls.scenarios])


class TestFsdp(MirroredJob):
    """With accumulation, clipping, a loss scaler, BatchNorm, a frozen parameter and a large buffer."""

    flags = ("fsdp", "--accumulate", "2", "--scaler")
    steps, spares = 90, 2
    scenarios = (
        *at(*POSITIONS),
        kill("an aside that swaps the weights", "1 +0 aside", remainder=4),
        kill("a skipped update", "0 +0 after_gate", remainder=3),
        kill("all ranks at once", "0 +0 gate", "1 +0 gate", spares=2),
        kill("the replacement during its rebuild", "1 +0 backward", "1 +0 transfer_target", spares=2),
        kill("the other rank before it votes", "1 +0 backward", "0 +0 vote", spares=2),
        kill("the replacement right after its rebuild", "1 +0 backward", "1 +0 after_gate", spares=2),
        kill("the last step, and after it", "1 last update", "0 end gate", spares=2),
    )


class TestZero(MirroredJob):
    """A kill in the update interrupts the other rank's broadcast. Hot spares change their partition."""

    flags = ("zero", "--keep-gradients")
    steps, ranks, spares = 24, 3, 1
    scenarios = (
        Scenario(
            name="a missed barrier",
            faults=("rank=0,step=+0,at=after_gate", "rank=1,step=+0,at=gate,kind=miss"),
        ),
        *at("update"),
        kill("all ranks at once", "0 +0 gate", "1 +0 gate", "2 +0 gate"),
        kill("after the last step", "1 end gate"),
    )


class TestZeroWithWeightAverage(MirroredJob):
    """The survivor averages stale parameters, and the lost rank's average needs a full snapshot."""

    flags = ("zero", "--average")
    steps, repeats_step = 8, True
    scenarios = at("update")


class TestCommunicatingOptimizer(MirroredJob):
    flags = ("fsdp", "--muon")
    steps, repeats_step = 8, True
    scenarios = at("update")


class TestTensorParallel(MirroredJob):
    """The lost rank's state record lacks what it changes after the update."""

    flags = ("tp", "--per-rank")
    steps, repeats_step = 8, True
    scenarios = at("update")


class TestGradientsWithOtherPlacements(MirroredJob):
    flags = ("llama", "--keep-gradients")
    steps, symmetric, repeats_step = 12, False, True
    scenarios = at("backward", "update")


class TestPipeline(MirroredJob):
    """No other stage can tell what the lost one added to its own total after the update."""

    flags = ("pipeline", "--local-total")
    steps, symmetric, repeats_step = 8, False, True
    scenarios = at("block_end")


class TestExperts(MirroredJob):
    """After the loss of all ranks, only the mirrors know that the ranks are not replicas."""

    flags = ("experts",)
    steps, spares = 12, 2
    scenarios = (kill("all ranks at once", "0 +0 gate", "1 +0 gate", spares=2), *at("update"))


class TestSingleRank(MirroredJob):
    flags = ("single",)
    steps, ranks = 12, 1
    scenarios = (kill("update", "0 +0 update"), kill("after the last step", "0 end gate"))


def test_redundancy_off_rolls_back_instead(references: Path, tmp_path: Path) -> None:
    arguments = (SHARDED, "single", "--until", "12")
    faults = ("rank=0,step=6,at=backward",)
    job = run_job(tmp_path / "run", arguments, ranks=1, faults=faults, options=("--redundancy", "off"))
    assert_identical(reference(references, arguments, 1), job)
    (incident,) = job.ledger("incident_closed")
    assert incident["steps_lost"] >= 5 and "rebuilt_from_mirrors" not in incident, incident


def test_redundancy_mirror_survives_the_loss_of_all_replicas(references: Path, tmp_path: Path) -> None:
    arguments = (SHARDED, "ddp", "--until", "12")
    faults = ("rank=0,step=6,at=gate", "rank=1,step=6,at=gate")
    job = run_job(tmp_path / "run", arguments, ranks=2, faults=faults, options=("--redundancy", "mirror"))
    assert_identical(reference(references, arguments, 2), job)
    (incident,) = job.ledger("incident_closed")
    assert incident["steps_lost"] == 0 and len(incident["rebuilt_from_mirrors"]) == 2, incident


def test_migrated_rank_is_covered_from_its_first_step(references: Path, tmp_path: Path) -> None:
    """The target of a ZeRO rank applies only its own partition, and is killed as soon as it has taken over."""
    arguments = (SHARDED, "zero", "--until", "90", "--symmetric")
    baseline = reference(references, arguments, 2)
    with paused_job(tmp_path, arguments, ranks=2, spares=2) as job:
        job.ready("hot", 2)
        code, progress = run_cli_while_training(
            job.run_dir, job.permit, HELD, "migrate", "--rank", "1", pause_until="is preparing"
        )
        assert code == 0, progress
        target = FinishedJob(0, "", job.run_dir).ledger("generation")[-1]["ranks"][1]
        os.kill(job.worker(target), signal.SIGKILL)
        job.resume()
        ended = job.finish()
    assert_identical(baseline, ended)
    migration, failure = ended.ledger("incident_closed")
    assert migration["resolution"] == "moved" and "could not verify" not in ended.worker_log()
    assert (failure["steps_lost"], failure["bit_exact"]) == (0, True) and failure["rebuilt_from_mirrors"]
