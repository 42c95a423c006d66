"""DDP and HSDP jobs stay bit-identical to their baseline when ranks die at any point of a step.

Each class runs one job through many fault scenarios, and each test checks one scenario.
"""

from __future__ import annotations

import contextlib
import threading
import time
from pathlib import Path

import psutil
import pytest

from keepstep.tools.local_job import LaunchedJob
from keepstep.wire.memory.shared_memory import Phase, WorkerSegment
from tests.integration.fault_injection import JobResult, Scenario, run_scenarios
from tests.integration.jobs import DDP, HSDP, FinishedJob, with_steps

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]


class Ddp:
    arguments = DDP
    ranks = 3
    epoch = 16  # steps


class Hsdp:
    arguments = HSDP
    ranks = 4
    epoch = 12


def folder(factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Path:
    return factory.mktemp(request.node.name)


def kill_a_spare(job: LaunchedJob) -> None:
    psutil.Process(job.workers()[min(job.spares())]).kill()


def kill_a_loader_worker(job: LaunchedJob) -> None:
    line = job.newest(1)
    assert line is not None
    [loader] = psutil.Process(job.workers()[line.worker]).children()
    loader.kill()


DELAYED_KILLS = """
import asyncio, pathlib, runpy, sys

if sys.orig_argv[1:4] == ["-m", "keepstep", "run"]:
    from keepstep.agent.watchdog.suspects import SuspectReporter

    async def delayed(*arguments, kill=SuspectReporter.kill):
        while (pathlib.Path(__file__).parents[1] / "hold").exists():
            await asyncio.sleep(0.02)
        await kill(*arguments)

    SuspectReporter.kill = delayed
runpy.run_path({shadowed!r})
"""


def site_that_delays_kills(folder: Path) -> Path:
    """Create a sitecustomize with which the agent kills no worker while the file `hold` exists."""
    site = folder / "site"
    site.mkdir()
    shadowed = Path(__file__).parents[2] / "prefork" / "sitecustomize.py"
    (site / "sitecustomize.py").write_text(DELAYED_KILLS.format(shadowed=str(shadowed)))
    return site


def wake_when_replaced(job: LaunchedJob) -> None:
    """Resume the worker that the next burst stops, after it is replaced but before its agent kills it."""
    hold = job.run_dir.with_name("hold")  # delays the kill until the worker has exited by itself
    hold.touch()
    workers = {number: psutil.Process(pid) for number, pid in job.workers().items()}
    ended = FinishedJob(0, "", job.run_dir)
    before = len(ended.ledger("generation"))
    line = job.newest(0)
    assert line is not None
    other = WorkerSegment.open(workers[line.worker].environ()["KEEPSTEP_PAGE"])
    own = other.generation

    def is_replaced() -> bool:
        # Until another rank learns of the new generation, the old one could still complete a step.
        notified = other.phase is Phase.WAITING or other.generation != own
        return notified and len(ended.ledger("generation")) > before

    def wake() -> None:
        while not is_replaced() and job.exit_code is None:
            time.sleep(0.005)
        for worker in workers.values():  # SIGCONT has no effect on running workers
            with contextlib.suppress(psutil.Error):
                was_stopped = worker.status() == psutil.STATUS_STOPPED
                worker.resume()
                if was_stopped:
                    worker.wait(timeout=2)
        hold.unlink()
        other.close()

    threading.Thread(target=wake, daemon=True).start()


NON_RANK_KILLS = {"idle spare": kill_a_spare, "loader worker": kill_a_loader_worker}
MISSED_BARRIER = "rank 0 after a commit barrier that another rank missed"


# ---- one death at a time -----------------------------------------------------------------------------


def single_failures(epoch: int) -> list[Scenario]:
    one = {
        "forward": "rank=1,step=+0,at=forward",
        "backward": "rank=1,step=+0,at=backward",
        "random": "rank=1,step=+0,at=random",
        "gate": "rank=1,step=+0,at=gate",
        "after_gate": "rank=1,step=+0,at=after_gate",
        "update": "rank=1,step=+0,at=update",
        "block_end": "rank=1,step=+0,at=block_end",
        "between": "rank=1,step=+0,at=between",
        "rank 0 in backward": "rank=0,step=+0,at=backward",
        "stopped": "rank=1,step=+0,at=backward,kind=stop",
    }
    return [
        *(Scenario(name=name, before_burst=before_burst) for name, before_burst in NON_RANK_KILLS.items()),
        *(Scenario(name=name, faults=(fault,)) for name, fault in one.items()),
        Scenario(  # rank 2 misses the barrier result; with HSDP it is the only source of rank 0's shard
            name=MISSED_BARRIER,
            faults=("rank=0,step=+0,at=after_gate", "rank=2,step=+0,at=gate,kind=miss"),
        ),
        Scenario(name="aside", faults=("rank=1,step=+0,at=aside",), at=lambda step: step % 5 == 4),
        Scenario(
            name="between epochs", faults=("rank=1,step=+0,at=between",), at=lambda step: step % epoch == 0
        ),
        Scenario(
            name="the last step, and after it",
            faults=("rank=1,step=last,at=backward", "rank=1,step=end,at=gate"),
            spares=2,
        ),
    ]


SINGLE_FAILURES = [scenario.name for scenario in single_failures(1) if scenario.faults]


class SingleFailures:
    arguments: tuple[str, ...]
    ranks: int
    epoch: int

    @pytest.fixture(scope="class")
    @classmethod
    def result(
        cls, references: Path, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
    ) -> JobResult:
        return run_scenarios(
            folder(tmp_path_factory, request),
            references,
            cls.arguments,
            single_failures(cls.epoch),
            ranks=cls.ranks,
            spares=2,
            loaders=1,
        )

    @pytest.mark.parametrize("name", SINGLE_FAILURES)
    def test_rank_killed_at_any_point_loses_no_steps(self, name: str, result: JobResult) -> None:
        incidents = result.assert_recovered(name)
        assert {incident["resolution"] for incident in incidents} == {"rebuilt"}
        if name == "stopped":
            assert "stopped" in incidents[0]["reason"]
        if name == MISSED_BARRIER:
            assert "rank 2 applies its gradients" in incidents[0]["verdict"]

    @pytest.mark.parametrize("name", NON_RANK_KILLS)
    def test_killing_a_process_without_a_rank_causes_no_incident(self, name: str, result: JobResult) -> None:
        assert result.assert_recovered(name) == []

    def test_whole_run_matches_baseline(self, result: JobResult) -> None:
        result.assert_matches_baseline()
        # The last two deaths count as one incident if the second occurs during the recovery from the first.
        assert len(result.incidents) in (len(SINGLE_FAILURES), len(SINGLE_FAILURES) + 1)
        assert sum(len(incident["victims"]) for incident in result.incidents) == len(SINGLE_FAILURES) + 1
        assert all(incident["victims"] for incident in result.incidents), "an incident without a death"


class TestDdpSingleFailures(Ddp, SingleFailures):
    pass


class TestHsdpSingleFailures(Hsdp, SingleFailures):
    pass


# ---- several at once ---------------------------------------------------------------------------------

FIRST = "rank=1,step=+0,at=backward"
SECOND_FAULTS = {
    "two ranks at once": "rank=2,step=+0,at=backward",
    "another rank dies before it votes": "rank=2,step=+0,at=vote",
    "the target of the copy dies": "rank=1,step=+0,at=transfer_target",
    "another rank dies right after": "rank=2,step=+1,at=backward",
}
SOURCES = {
    "the source of the copy dies": "rank=2,step=+0,at=transfer_source",
    "rank 0 dies as a source": "rank=0,step=+0,at=transfer_source",
}


def double_failures(second_faults: dict[str, str]) -> list[Scenario]:
    return [Scenario(name=name, faults=(FIRST, second), spares=2) for name, second in second_faults.items()]


RESUMED = Scenario(
    name="stopped rank resumes after replacement",
    faults=("rank=1,step=+0,at=gate,kind=stop",),
    before_burst=wake_when_replaced,
)


class DoubleFailures:
    """A second failure during or right after a recovery loses nothing, as long as one replica survives."""

    arguments: tuple[str, ...]
    ranks: int
    steps: int
    more: tuple[Scenario, ...] = ()

    @pytest.fixture(scope="class")
    @classmethod
    def result(
        cls, references: Path, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
    ) -> JobResult:
        scenarios = [*double_failures(SECOND_FAULTS), RESUMED]
        own = folder(tmp_path_factory, request)
        return run_scenarios(
            own,
            references,
            with_steps(cls.arguments, cls.steps),
            [*scenarios, *cls.more],
            ranks=cls.ranks,
            spares=2,
            site=site_that_delays_kills(own),
        )

    @pytest.mark.parametrize("name", SECOND_FAULTS)
    def test_second_failure_loses_no_steps(self, name: str, result: JobResult) -> None:
        result.assert_recovered(name, recomputed_max=None)

    def test_replaced_rank_that_resumes_does_not_pass_its_step(self, result: JobResult) -> None:
        """The resumed rank sees all others at the shared-memory commit barrier, which no abort has touched."""
        (strike,) = result.by_scenario[RESUMED.name].injected
        assert strike.injected and not result.by_scenario[RESUMED.name].difference
        output = (result.run_dir / "logs" / f"worker-{strike.worker}.stderr").read_text()
        assert f"exiting: worker {strike.worker} is not a member of generation" in output, (
            "the worker was killed before it resumed"
        )
        job = FinishedJob(0, result.console, result.run_dir)
        lines = [line for line in job.reports.lines[1] if line.worker == strike.worker]
        assert max(line.step for line in lines) == strike.fault.step
        generations = job.ledger("generation")
        own = {generation["number"] for generation in generations if strike.worker in generation["ranks"]}
        assert {line.generation for line in lines} <= own < {one["number"] for one in generations}
        assert max(own) < generations[-1]["number"]

    def test_whole_run_matches_baseline(self, result: JobResult) -> None:
        result.assert_matches_baseline()


class TestDdpDoubleFailures(Ddp, DoubleFailures):
    """Every rank has two other replicas, so a transfer source may die too."""

    steps = 40
    more = tuple(double_failures(SOURCES))

    @pytest.mark.parametrize("name", SOURCES)
    def test_source_failure_loses_no_steps_while_another_replica_survives(
        self, name: str, result: JobResult
    ) -> None:
        result.assert_recovered(name, recomputed_max=None)


class TestHsdpDoubleFailures(Hsdp, DoubleFailures):
    """Ranks 1 and 3 hold the same shard: each is the other's only source."""

    steps = 38
    more = tuple(double_failures({"the only source": "rank=3,step=+0,at=transfer_source"}))

    def test_losing_the_only_source_reports_a_rollback_and_matches_baseline(self, result: JobResult) -> None:
        result.assert_matches_baseline()
        assert all(strike.injected for strike in result.by_scenario["the only source"].injected)
        assert not result.by_scenario["the only source"].missed
        assert result.incidents[-1]["resolution"] == "rollback"
        assert "no live copy" in result.output


# ---- startup, and no spare -- -------------------------------------------------------------------------

# Consecutive faults share a rank where a survivor of the first would otherwise trigger the second before the
# restart.
STARTUP_FAULTS = {
    "in setup": "rank=2,step=0,at=setup",
    "in the first step": "rank=2,step=0,at=backward",
    "in the second step": "rank=0,step=1,at=backward",
}


class StartupFailures:
    """Three deaths before step 2 is published, then one during training, with or without a warm spare."""

    arguments: tuple[str, ...]
    ranks: int
    spares: int
    more: tuple[Scenario, ...] = ()

    @pytest.fixture(scope="class")
    @classmethod
    def result(
        cls, references: Path, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
    ) -> JobResult:
        return run_scenarios(
            folder(tmp_path_factory, request),
            references,
            with_steps(cls.arguments, 12),
            [
                *(Scenario(name=name, faults=(fault,), spares=0) for name, fault in STARTUP_FAULTS.items()),
                Scenario(name="in training", faults=("rank=1,step=+0,at=forward",), spares=cls.spares),
                *cls.more,
            ],
            ranks=cls.ranks,
            spares=cls.spares,
            symmetric=False,
        )

    @pytest.mark.parametrize("name", STARTUP_FAULTS)
    def test_death_in_setup_or_the_first_steps_restarts_all_ranks(self, name: str, result: JobResult) -> None:
        # Only the death in the second step loses an update. It joins the earlier deaths' incident if it
        # arrives before all ranks have reported their first step.
        in_second_step = result.by_scenario["in the second step"].incidents
        lost = 1 if result.by_scenario[name].incidents == in_second_step else 0
        (incident,) = result.assert_recovered(name, recomputed_max=None, lost=lost)
        assert incident["resolution"] == "restarted_in_setup"

    def test_death_in_training_is_recovered_with_or_without_a_spare(self, result: JobResult) -> None:
        """The restart incident closes when training resumes, so the later death is a separate incident."""
        (incident,) = result.assert_recovered("in training")
        assert incident["resolution"] == "rebuilt"
        assert len(incident["victims"]) == 1
        result.assert_matches_baseline()
        assert result.console.count("restarting all ranks from the start of the script") == len(
            STARTUP_FAULTS
        )


class TestDdpStartupWithWarmSpare(Ddp, StartupFailures):
    spares = 1
    more = (
        Scenario(
            name="two with one spare", faults=("rank=1,step=+0,at=forward", "rank=2,step=+0,at=forward")
        ),
    )

    def test_freed_slot_is_used_when_no_spare_is_left(self, result: JobResult) -> None:
        incidents = result.assert_recovered("two with one spare", recomputed_max=None)
        assert {incident["resolution"] for incident in incidents} == {"rebuilt"}
        job = FinishedJob(0, result.console, result.run_dir)
        slots = {note["worker"]: note["slot"] for note in job.ledger("note") if note["about"] == "worker"}
        dead = {victim["worker"] for incident in incidents for victim in incident["victims"]}
        replacements = set(job.ledger("generation")[-1]["ranks"][1:])
        assert len(dead) == 2 and not dead & replacements
        assert len({slots[replacement] for replacement in replacements} & {slots[one] for one in dead}) == 1


class TestHsdpStartupWithoutSpare(Hsdp, StartupFailures):
    spares = 0
