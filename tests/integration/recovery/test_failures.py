"""A rank dies at every moment of a step, for DDP and HSDP: the run equals the undisturbed one bit for bit.

Each class is one job that is harmed many times, and each of its tests judges one harm.
"""

from __future__ import annotations

import contextlib
import threading
import time
from pathlib import Path

import psutil
import pytest

from keepstep.tools.local_job import LaunchedJob
from keepstep.wire.shared_memory import Page, Phase
from tests.integration.fault_injection import Harm, Story, harmed_job
from tests.integration.jobs import DDP, HSDP, Job, ending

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


def tools_that_hold_suspects(folder: Path) -> Path:
    """An agent ends a suspect once its devices are read: here that lasts as long as there is a file `hold`, 2 s at most."""
    tools = folder / "tools"
    tools.mkdir()
    (tools / "nvidia-smi").write_text(f"#!/bin/sh\nwhile [ -e '{folder}/hold' ]; do sleep 0.02; done\n")
    (tools / "nvidia-smi").chmod(0o755)
    return tools


def wake_when_replaced(job: LaunchedJob) -> None:
    """Continue whom the coming burst stops, once the others have gone on without it: its agent is about to end it."""
    hold = job.run_dir.with_name("hold")  # until it has ended itself
    hold.touch()
    workers = {number: psutil.Process(pid) for number, pid in job.workers().items()}
    ended = Job(0, "", job.run_dir)
    before = len(ended.ledger("generation"))
    line = job.newest(0)
    assert line is not None
    other = Page.open(workers[line.worker].environ()["KEEPSTEP_PAGE"])
    own = other.generation

    def is_replaced() -> bool:
        # Until another rank has heard of it, all of them are still one generation, and may finish a step together.
        heard = other.phase is Phase.WAITING or other.generation != own
        return heard and len(ended.ledger("generation")) > before

    def wake() -> None:
        while not is_replaced() and job.exit_code is None:
            time.sleep(0.005)
        for worker in workers.values():  # who was not stopped does not notice
            with contextlib.suppress(psutil.Error):
                was_stopped = worker.status() == psutil.STATUS_STOPPED
                worker.resume()
                if was_stopped:
                    worker.wait(timeout=2)
        hold.unlink()
        other.close()

    threading.Thread(target=wake, daemon=True).start()


BESIDE = {"a parked spare": kill_a_spare, "a loader's worker": kill_a_loader_worker}
PASSED_BY_SOME = "rank 0 after the gate, which some did not see pass"


# ---- one death at a time -----------------------------------------------------------------------------


def moments(epoch: int) -> list[Harm]:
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
        *(Harm(name=name, outside=outside) for name, outside in BESIDE.items()),
        *(Harm(name=name, faults=(fault,)) for name, fault in one.items()),
        Harm(  # rank 2 did not see it pass; for HSDP it is the only one who can serve rank 0's shard
            name=PASSED_BY_SOME,
            faults=("rank=0,step=+0,at=after_gate", "rank=2,step=+0,at=gate,kind=miss"),
        ),
        Harm(name="aside", faults=("rank=1,step=+0,at=aside",), at=lambda step: step % 5 == 4),
        Harm(name="between epochs", faults=("rank=1,step=+0,at=between",), at=lambda step: step % epoch == 0),
        Harm(
            name="the last step, and after it",
            faults=("rank=1,step=last,at=backward", "rank=1,step=end,at=gate"),
            spares=2,
        ),
    ]


MOMENTS = [harm.name for harm in moments(1) if harm.faults]


class Moments:
    arguments: tuple[str, ...]
    ranks: int
    epoch: int

    @pytest.fixture(scope="class")
    @classmethod
    def story(
        cls, references: Path, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
    ) -> Story:
        return harmed_job(
            folder(tmp_path_factory, request),
            references,
            cls.arguments,
            moments(cls.epoch),
            ranks=cls.ranks,
            spares=2,
            loaders=1,
        )

    @pytest.mark.parametrize("moment", MOMENTS)
    def test_a_rank_killed_at_any_moment_costs_nothing(self, moment: str, story: Story) -> None:
        incidents = story.assert_cost_nothing(moment)
        assert {incident["resolution"] for incident in incidents} == {"rebuilt"}
        if moment == "stopped":
            assert "stopped" in incidents[0]["reason"]
        if moment == PASSED_BY_SOME:
            assert "rank 2 applies its gradients" in incidents[0]["verdict"]

    @pytest.mark.parametrize("name", BESIDE)
    def test_who_plays_no_rank_is_killed_without_an_incident(self, name: str, story: Story) -> None:
        assert story.assert_cost_nothing(name) == []

    def test_all_in_all_the_run_is_the_undisturbed_one(self, story: Story) -> None:
        story.assert_ended_identical()
        # The last of two deaths at the end may fall into the repair of the first: one incident.
        assert len(story.incidents) in (len(MOMENTS), len(MOMENTS) + 1)
        assert sum(len(incident["victims"]) for incident in story.incidents) == len(MOMENTS) + 1
        assert all(incident["victims"] for incident in story.incidents), "an incident without a death"


class TestDdpMoments(Ddp, Moments):
    pass


class TestHsdpMoments(Hsdp, Moments):
    pass


# ---- several at once ---------------------------------------------------------------------------------

FIRST = "rank=1,step=+0,at=backward"
TOGETHER = {
    "two ranks at once": "rank=2,step=+0,at=backward",
    "another rank dies before it votes": "rank=2,step=+0,at=vote",
    "the target of the copy dies": "rank=1,step=+0,at=transfer_target",
    "another rank dies right after": "rank=2,step=+1,at=backward",
}
SOURCES = {
    "the source of the copy dies": "rank=2,step=+0,at=transfer_source",
    "rank 0 dies as a source": "rank=0,step=+0,at=transfer_source",
}


def two(seconds: dict[str, str]) -> list[Harm]:
    return [Harm(name=name, faults=(FIRST, second), spares=2) for name, second in seconds.items()]


WOKEN = Harm(
    name="a stopped rank wakes up when it is replaced",
    faults=("rank=1,step=+0,at=gate,kind=stop",),
    outside=wake_when_replaced,
)


class Together:
    """The target of the copy dies, or another rank right after: as long as a twin lives, nothing is lost."""

    arguments: tuple[str, ...]
    ranks: int
    steps: int
    more: tuple[Harm, ...] = ()

    @pytest.fixture(scope="class")
    @classmethod
    def story(
        cls, references: Path, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
    ) -> Story:
        harms = [*two(TOGETHER), WOKEN]
        own = folder(tmp_path_factory, request)
        return harmed_job(
            own,
            references,
            ending(cls.arguments, cls.steps),
            [*harms, *cls.more],
            ranks=cls.ranks,
            spares=2,
            tools=tools_that_hold_suspects(own),
        )

    @pytest.mark.parametrize("name", TOGETHER)
    def test_a_second_failure_costs_nothing_either(self, name: str, story: Story) -> None:
        story.assert_cost_nothing(name, recomputed_max=None)

    def test_a_replaced_rank_that_wakes_up_goes_no_further_than_its_step(self, story: Story) -> None:
        """It finds all others at the gate, in shared memory, where nothing was cut."""
        (strike,) = story.verdicts[WOKEN.name].struck
        assert strike.struck and not story.verdicts[WOKEN.name].difference
        said = (story.run_dir / "logs" / f"worker-{strike.worker}.stderr").read_text()
        assert f"leaves: worker {strike.worker} has no place in generation" in said, (
            "it was ended before it woke up"
        )
        job = Job(0, story.console, story.run_dir)
        lines = [line for line in job.reports.lines[1] if line.worker == strike.worker]
        assert max(line.step for line in lines) == strike.fault.step
        generations = job.ledger("generation")
        own = {generation["number"] for generation in generations if strike.worker in generation["ranks"]}
        assert {line.generation for line in lines} <= own < {one["number"] for one in generations}
        assert max(own) < generations[-1]["number"]

    def test_all_in_all_the_run_is_the_undisturbed_one(self, story: Story) -> None:
        story.assert_ended_identical()


class TestDdpTogether(Ddp, Together):
    """Every rank has two twins: also a source may die."""

    steps = 40
    more = tuple(two(SOURCES))

    @pytest.mark.parametrize("name", SOURCES)
    def test_a_dead_source_costs_nothing_while_another_lives(self, name: str, story: Story) -> None:
        story.assert_cost_nothing(name, recomputed_max=None)


class TestHsdpTogether(Hsdp, Together):
    """Ranks 1 and 3 hold the same shard: each is the other's only source."""

    steps = 38
    more = tuple(two({"the only source": "rank=3,step=+0,at=transfer_source"}))

    def test_when_the_only_source_dies_the_rollback_is_said_and_the_run_ends_identical(
        self, story: Story
    ) -> None:
        story.assert_ended_identical()
        assert all(strike.struck for strike in story.verdicts["the only source"].struck)
        assert not story.verdicts["the only source"].missed
        assert story.incidents[-1]["resolution"] == "rollback"
        assert "no live copy" in story.output


# ---- the start, and no spare -------------------------------------------------------------------------

# Of one rank, where a survivor of the one before would come to the next one's place in the same world.
STARTS = {
    "in setup": "rank=2,step=0,at=setup",
    "in the first step": "rank=2,step=0,at=backward",
    "in the second step": "rank=0,step=1,at=backward",
}


class Starts:
    """Three deaths before step 2 is published; then one in training, with a warm spare or none."""

    arguments: tuple[str, ...]
    ranks: int
    spares: int
    more: tuple[Harm, ...] = ()

    @pytest.fixture(scope="class")
    @classmethod
    def story(
        cls, references: Path, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
    ) -> Story:
        return harmed_job(
            folder(tmp_path_factory, request),
            references,
            ending(cls.arguments, 12),
            [
                *(Harm(name=name, faults=(fault,), spares=0) for name, fault in STARTS.items()),
                Harm(name="in training", faults=("rank=1,step=+0,at=forward",), spares=cls.spares),
                *cls.more,
            ],
            ranks=cls.ranks,
            spares=cls.spares,
            symmetric=False,
        )

    @pytest.mark.parametrize("name", STARTS)
    def test_a_death_in_setup_or_the_first_steps_restarts_every_rank(self, name: str, story: Story) -> None:
        lost = 1 if name == "in the second step" else 0
        (incident,) = story.assert_cost_nothing(name, recomputed_max=None, lost=lost)
        assert incident["resolution"] == "restarted_in_setup"

    def test_a_rank_is_played_by_whoever_there_is(self, story: Story) -> None:
        """And the restart was over when training went on: what comes later is an incident of its own."""
        (incident,) = story.assert_cost_nothing("in training")
        assert incident["resolution"] == "rebuilt"
        assert len(incident["victims"]) == 1
        story.assert_ended_identical()
        assert story.console.count("every rank starts again from the script's first line") == len(STARTS)


class TestDdpStartsWithAWarmSpare(Ddp, Starts):
    spares = 1
    more = (
        Harm(name="two with one spare", faults=("rank=1,step=+0,at=forward", "rank=2,step=+0,at=forward")),
    )

    def test_when_no_spare_is_left_a_rank_is_played_from_a_freed_slot(self, story: Story) -> None:
        incidents = story.assert_cost_nothing("two with one spare", recomputed_max=None)
        assert {incident["resolution"] for incident in incidents} == {"rebuilt"}
        job = Job(0, story.console, story.run_dir)
        slots = {note["worker"]: note["slot"] for note in job.ledger("note") if note["about"] == "worker"}
        dead = {victim["worker"] for incident in incidents for victim in incident["victims"]}
        heirs = set(job.ledger("generation")[-1]["ranks"][1:])
        assert len(dead) == 2 and not dead & heirs
        assert len({slots[heir] for heir in heirs} & {slots[one] for one in dead}) == 1


class TestHsdpStartsWithoutASpareAndUsesTheFreedSlot(Hsdp, Starts):
    spares = 0
