"""The clients' share of the event loop, on a clock that only work and timers advance."""

from __future__ import annotations

import asyncio
import selectors
from types import SimpleNamespace

import pytest

from keepstep.controller.api import budget as budgets
from keepstep.controller.api.budget import WorkBudget


class Simulation(selectors.DefaultSelector):
    """Runs clients in a loop whose waits take no real time."""

    def __init__(self):
        super().__init__()
        self.now_s = self.cpu_s = 0.0
        self.iterations = []  # the names of the clients that worked in each iteration of the loop

    def select(self, timeout=None):
        self.now_s += timeout or 0.0
        self.iterations.append([])
        return []

    def work(self, cost_s):
        self.now_s += cost_s
        self.cpu_s += cost_s

    async def client(self, budget, name, cost_s, turns=1, key="queue"):
        for _ in range(turns):
            await budget.take_turn(key)
            self.work(cost_s)
            self.iterations[-1].append(name)

    def run(self, *clients):
        async def main():
            await asyncio.gather(*clients)

        loop = asyncio.SelectorEventLoop(self)
        loop.time = lambda: self.now_s
        try:
            loop.run_until_complete(main())
        finally:
            loop.close()
        return [name for names in self.iterations for name in names]


@pytest.fixture
def simulation(monkeypatch):
    simulation = Simulation()
    monkeypatch.setattr(
        budgets,
        "time",
        SimpleNamespace(monotonic=lambda: simulation.now_s, thread_time=lambda: simulation.cpu_s),
    )
    return simulation


@pytest.mark.parametrize("cost_s", [0.001, 0.1])
def test_clients_get_only_their_share(simulation, cost_s):
    budget = WorkBudget()
    simulation.run(*(simulation.client(budget, name, cost_s, round(0.2 / cost_s)) for name in range(10)))
    assert simulation.now_s == pytest.approx((2.0 - budgets.BURST_S) / budgets.SHARE, rel=0.1)
    assert budget.is_exhausted


def test_occasional_work_never_pauses(simulation):
    budget = WorkBudget()
    simulation.run(simulation.client(budget, "status", 0.01, turns=20))
    assert simulation.now_s == pytest.approx(0.2)
    assert not budget.is_exhausted


@pytest.mark.parametrize(("cost_s", "most"), [(0.0007, 3), (0.05, 1)])
def test_work_in_one_iteration_is_bounded(simulation, cost_s, most):
    budget = WorkBudget()
    simulation.run(*(simulation.client(budget, name, cost_s, key=name % 7) for name in range(100)))
    assert max(map(len, simulation.iterations)) == most


def test_long_queue_does_not_delay_another(simulation):
    budget = WorkBudget()
    flood = [simulation.client(budget, "metrics", 0.01, key="metrics") for _ in range(100)]
    order = simulation.run(*flood, simulation.client(budget, "status", 0.01, key="status"))
    assert order.index("status") == 1


def test_long_request_finishes_before_the_next_of_its_queue(simulation):
    budget = WorkBudget()
    order = simulation.run(*(simulation.client(budget, name, 0.0015, turns=5) for name in "ab"))
    assert "".join(order) == "aaaaabbbbb"


def test_clients_keep_their_share_in_a_busy_loop(simulation):
    async def controller():
        for _ in range(20):
            simulation.work(0.1)
            await asyncio.sleep(0)
        return sum(map(len, simulation.iterations))

    async def check():
        assert await controller() > 0.7 * budgets.SHARE * 2.0 / 0.001

    budget = WorkBudget()
    simulation.run(check(), *(simulation.client(budget, name, 0.001) for name in range(500)))


def test_time_of_other_processes_is_not_charged(simulation):
    async def preempted():
        await budget.take_turn("queue")
        simulation.now_s += 10.0

    budget = WorkBudget()
    simulation.run(preempted(), simulation.client(budget, "next", 0.01, turns=2))
    assert not budget.is_exhausted


def test_very_long_turn_causes_only_a_short_pause(simulation):
    budget = WorkBudget()
    simulation.run(simulation.client(budget, "long", 3600.0), simulation.client(budget, "next", 0.0))
    assert simulation.now_s == pytest.approx(3600.0 + budgets.MAX_PAUSE_S)


def test_cancelled_client_leaves_its_queue(simulation):
    async def cancel_one():
        task = asyncio.create_task(simulation.client(budget, "cancelled", 0.01))
        await asyncio.sleep(0)
        task.cancel()
        await simulation.client(budget, "next", 0.01)

    budget = WorkBudget()
    assert simulation.run(cancel_one()) == ["next"]


def test_many_short_turns_share_an_iteration(simulation):
    async def check():
        await asyncio.sleep(0)
        assert budget.is_exhausted

    budget = WorkBudget()
    simulation.run(check(), *(simulation.client(budget, name, 0.000_021) for name in range(500)))
    assert max(map(len, simulation.iterations)) == 96


@pytest.mark.parametrize("long_tasks", [1, 3])
def test_long_tasks_and_short_turns_share_the_rounds(simulation, long_tasks):
    """Accepting a flood of connections is a long task, and dropping each of them takes a short turn."""
    budget = WorkBudget()
    long = [simulation.client(budget, key, 0.0001, turns=5000, key=key) for key in range(long_tasks)]
    short = [simulation.client(budget, "short", 0.0001) for _ in range(500)]
    first = simulation.run(*long, *short)[:1000]
    turns = [first.count(name) for name in ("short", *range(long_tasks))]
    assert min(turns) > 0.8 * max(turns)
