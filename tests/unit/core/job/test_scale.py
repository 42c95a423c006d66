"""The cost of a decision must grow linearly with the job, not quadratically."""

import itertools
import random
from types import SimpleNamespace

import pytest

from benchmarks.support import core_timing
from benchmarks.support.core_timing import core_decisions
from keepstep.core.actions import Probe
from keepstep.core.events import AgentDisconnected, AgentJoined
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.ranks import changed_ranks, ranks_of
from keepstep.core.state.job_state import RankIndex
from keepstep.core.state.membership import Worker
from tests.support.work import WorkCounter, lines_run


@pytest.mark.slow
def test_decision_time_grows_linearly_with_ranks(monkeypatch):
    counter = WorkCounter()
    switches = itertools.cycle((counter.start, counter.stop))

    def read_counter() -> int:
        """Stand in for the clock, which the benchmark reads before and after each decision."""
        next(switches)()
        return counter.lines

    monkeypatch.setattr(core_timing, "time", SimpleNamespace(perf_counter=read_counter))
    small, large = (min(core_decisions(ranks, spares=32, decisions=3)) for ranks in (1024, 8192))
    assert large < 12 * small


def test_incremental_indexes_match_a_full_scan() -> None:
    rng, ranks, rank_workers = random.Random(7), tuple(range(1000)), RankIndex()
    workers = {
        number: Worker(number=number, node=f"node{number // 8}", slot=number % 8) for number in range(2000)
    }
    for spare in range(1000, 1040):
        before, changed = ranks, sorted(rng.sample(range(1000), spare % 3))
        after = list(ranks)
        for place, rank in enumerate(changed):
            after[rank] = 2 * spare - 1000 + place
        ranks = tuple(after)
        assert changed_ranks(before, ranks) == changed
        assert ranks_of([ranks[rank] for rank in changed], ranks) == changed
        assert rank_workers.nodes_of(ranks, workers) == {workers[number].node for number in ranks}
        runs = itertools.groupby(enumerate(ranks), key=lambda entry: workers[entry[1]].node)
        assert rank_workers.hosts_of(ranks, workers) == {next(run)[0]: node for node, run in runs}
    assert rank_workers.nodes_of(ranks[:9], workers) == {workers[number].node for number in ranks[:9]}


@pytest.mark.slow
def test_mass_disconnect_time_grows_linearly_with_nodes() -> None:
    """If the controller's own network fails, thousands of connections close at once."""

    def work(nodes: int) -> int:
        machine = JobMachine(JobConfig(world_size=1, job="j"))
        for number in range(nodes):
            machine.step(AgentJoined(node=f"n{number}", slots=1, peer="10.0.0.1:1"), 100.0)
        events = [AgentDisconnected(node=f"n{number}", reason="cut") for number in range(nodes)]
        return lines_run(lambda: [machine.step(event, 100.0) for event in events])

    assert work(512) < 12 * work(64)


def test_probing_nodes_are_chosen_from_other_racks_of_a_large_job() -> None:
    machine = JobMachine(JobConfig(world_size=1, job="j"))
    for number in range(2048):
        labels = {"zone": "z", "rack": f"r{number // 512}"}
        machine.step(AgentJoined(node=f"n{number}", slots=1, labels=labels, peer="10.0.0.1:1"), 100.0)
    actions = machine.step(AgentDisconnected(node="n0", reason="cut"), 101.0)
    probers = [int(action.by[1:]) for action in actions if isinstance(action, Probe)]
    assert len(probers) == 3 and all(number // 512 for number in probers)
