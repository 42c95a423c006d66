"""When a loader's buffer is saved, and for how long the agents keep each copy."""

import contextlib
import types
from itertools import pairwise

import pytest

from keepstep.transparent.loaders import copies
from keepstep.transparent.loaders.copies import CopySchedule, LatestCopy, keeper
from tests.unit.transparent.loaders.agents import Agents

STEP_S = 0.5


def saved_steps(monkeypatch, stall_s, *, first=1, work_s=STEP_S, steps=20_000):
    """Return the steps in which a loader saves whose captures take `stall_s`."""
    now = types.SimpleNamespace(s=0.0)
    monkeypatch.setattr(copies, "time", types.SimpleNamespace(monotonic=lambda: now.s))
    schedule, saved = CopySchedule(), [first - 1]
    for step in range(first, steps):
        now.s += STEP_S
        if schedule.is_due(step, (step - saved[-1]) * work_s):
            now.s += stall_s
            schedule.charge(now.s - stall_s)
            saved.append(step)
    return saved[1:]


@pytest.mark.parametrize("stall_s", [0.01, 0.16, 2.0])
def test_pauses_follow_the_measured_cost(monkeypatch, stall_s):
    steps = saved_steps(monkeypatch, stall_s)[2:]
    share = stall_s * (len(steps) - 1) / ((steps[-1] - steps[0]) * STEP_S)
    assert copies.STALL_SHARE / 2 < share <= copies.STALL_SHARE


@pytest.mark.parametrize("first", [1, 20, 50, 90])
def test_saves_are_never_further_apart_than_twice_the_pause(monkeypatch, first):
    """The first saves fall between the later ones' positions, and must not make the loader skip one of those."""
    steps = saved_steps(monkeypatch, 0.16, first=first)
    assert max(later - step for step, later in pairwise(steps)) * STEP_S < 2 * 0.16 / copies.STALL_SHARE


def test_ranks_with_other_costs_and_starts_stall_the_job_no_more_often(monkeypatch):
    ranks = [saved_steps(monkeypatch, 0.1 + rank / 50, first=1 + 7 * rank)[2:] for rank in range(20)]
    assert len(set().union(*ranks)) <= len(ranks[0]) + 1


def test_loader_that_has_little_to_repeat_is_not_saved(monkeypatch):
    assert not saved_steps(monkeypatch, 0.001, work_s=1e-5)


@pytest.fixture
def agents(monkeypatch):
    monkeypatch.setattr(copies, "MAX_GRACE_S", 0.0)
    with contextlib.closing(Agents()) as agents:
        yield agents


def save(agents, loader, content):
    loader.add(CopySchedule().offer([content[:1], b"", memoryview(content[1:])]), 1)
    agents.settle()
    return agents.commit(loader.capture)


def held(agents):
    return [sorted(bytes(memory) for memory in node.store.buffers._copies.values()) for node in agents.nodes]


def pass_commits(agents, loader, count=copies.KEPT_COMMITS + 1):
    return [agents.commit(loader.capture) for _ in range(count)][-1]


def test_replaced_copy_outlasts_the_snapshots_that_refer_to_it(agents):
    loader = LatestCopy()
    save(agents, loader, b"old")
    [listed] = save(agents, loader, b"new")
    assert keeper.fetch(listed.name) == b"new"
    pass_commits(agents, loader, copies.KEPT_COMMITS - 1)
    assert held(agents) == [[b"new", b"old"]] * 2
    pass_commits(agents, loader, 1)
    assert held(agents) == [[b"new"]] * 2


def test_copy_stays_while_a_checkpoint_is_written(agents):
    loader = LatestCopy()
    keeper.pin(save(agents, loader, b"old"))
    save(agents, loader, b"new")
    pass_commits(agents, loader)
    assert held(agents) == [[b"new", b"old"]] * 2
    keeper.pin(())
    pass_commits(agents, loader, 1)
    assert held(agents) == [[b"new"]] * 2


def test_copy_of_an_earlier_phase_stays_on_two_nodes(agents, monkeypatch):
    monkeypatch.setattr(copies, "CHECK_INTERVAL_S", 0.0)
    loader = LatestCopy()
    save(agents, loader, b"old")
    agents.commit(loader.capture, keeps_previous=True)
    save(agents, loader, b"new")
    agents.nodes[1].store.clear()
    assert len(pass_commits(agents, loader)) == 2
    assert held(agents) == [[b"new", b"old"], [b"old"]]


def test_rank_learns_that_its_copies_have_given_way(agents, monkeypatch):
    monkeypatch.setattr(copies, "CHECK_INTERVAL_S", 0.0)
    loader = LatestCopy()
    save(agents, loader, b"old")
    for node in agents.nodes:
        assert loader.point is not None
        node.available_bytes = 0
        node.store.sweep((), 0)
        pass_commits(agents, loader, 1)
    assert loader.point is None


def test_refused_copy_leaves_its_predecessor_in_use(agents):
    loader = LatestCopy()
    first = save(agents, loader, b"old")
    for node in agents.nodes:
        node.available_bytes = 0
    assert save(agents, loader, b"new") == first
    assert "can be spared" in loader.failure


@pytest.mark.parametrize(("restart_s", "is_stored"), [(40.0, True), (60.0, False)])
def test_copy_is_declined_if_its_readers_would_repeat_most_of_the_work(agents, restart_s, is_stored):
    loader = LatestCopy()
    loader.add(CopySchedule().offer([b"state"], restart_s), 1, work_s=100.0)
    agents.settle()
    assert (loader.point is not None) == is_stored
    assert ("reader cannot be copied" in loader.failure) != is_stored


def test_unreachable_backup_node_leaves_a_copy_on_the_own_node(agents):
    agents.nodes[1].server.close()
    [listed] = save(agents, LatestCopy(), b"new")
    assert [route.node for route in listed.holders] == ["own"]


def test_end_of_protection_frees_the_copies(agents):
    save(agents, LatestCopy(), b"old")
    keeper.release()
    agents.settle()
    assert held(agents) == [[], []]
