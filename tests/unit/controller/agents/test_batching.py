"""What many nodes report becomes few events, and nothing that an agent says later overtakes what it said before."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from keepstep.controller.agents.batching import FEW_AGENTS, Joining
from keepstep.core.actions import Persist
from keepstep.core.events import Event, NodeProgressed, NodeRecoveryPlanned, NodeResumed, WorkerExited

DEAD = WorkerExited(worker=1, status=-9)


def steps(node: str, generation: int, published: int, **far: int) -> NodeProgressed:
    return NodeProgressed(
        node=node,
        generation=generation,
        published=published,
        steps={int(w[1:]): step for w, step in far.items()},
    )


def verdict(node: str, worker: int, course: str = "keep") -> NodeRecoveryPlanned:
    return NodeRecoveryPlanned(
        node=node,
        generation=1,
        target=7,
        course=course,
        reason="r",
        connected_s={worker: 0.1},
        voted_s={worker: 0.2},
    )


async def heard(agents: int, *events: Event) -> list[Event | Persist]:
    """What the machine gets, and that it gets it without another event."""
    queue: asyncio.Queue[Event | Persist] = asyncio.Queue(1)
    joining = Joining(queue, lambda: agents)
    found: list[Event | Persist] = []

    async def listen() -> None:
        while True:
            found.append(await queue.get())

    listening = asyncio.create_task(listen())
    for event in events:
        await joining.pass_on(event)
    async with asyncio.timeout(10):
        while sum(len(one.steps) for one in found if isinstance(one, NodeProgressed)) < 3:
            await asyncio.sleep(0.01)
    listening.cancel()
    return found


def test_steps_of_many_nodes_are_one_event() -> None:
    first, second, third = steps("a", 1, 7, w1=8), steps("b", 1, 8, w2=9), steps("c", 1, 8, w3=8)
    (together,) = asyncio.run(heard(FEW_AGENTS + 1, first, second, third))
    assert isinstance(together, NodeProgressed)
    assert (together.generation, together.published, together.steps) == (1, 8, {1: 8, 2: 9, 3: 8})
    assert first.steps == {1: 8}
    assert asyncio.run(heard(FEW_AGENTS, first, second, third)) == [first, second, third]


def test_a_death_and_a_newer_generation_take_the_steps_before_them_along() -> None:
    first, second, third = steps("a", 1, 7, w1=8), steps("b", 1, 7, w2=8), steps("c", 2, 8, w3=8)
    assert asyncio.run(heard(FEW_AGENTS + 1, first, DEAD, second, third)) == [first, DEAD, second, third]


def test_a_recovery_of_many_nodes_is_a_few_events() -> None:
    news = [
        verdict("a", 1),
        verdict("b", 2, "receive"),
        NodeResumed(node="a", generation=1, steps={1: 8}),
        verdict("c", 3),
        NodeResumed(node="b", generation=1, steps={2: 8}),
        steps("a", 1, 7, w1=8),
        NodeResumed(node="c", generation=1, steps={3: 8}),
        steps("b", 1, 7, w2=8),
        steps("c", 1, 8, w3=8),
    ]
    kept, received, resumed, progressed = asyncio.run(heard(FEW_AGENTS + 1, *news))
    assert kept == replace(verdict("a", 1), connected_s={1: 0.1, 3: 0.1}, voted_s={1: 0.2, 3: 0.2})
    assert received == verdict("b", 2, "receive")
    assert resumed == NodeResumed(node="a", generation=1, steps={1: 8, 2: 8, 3: 8})
    assert progressed == steps("a", 1, 8, w1=8, w2=8, w3=8)


def test_what_a_node_says_joins_nothing_that_was_begun_before_its_last_word() -> None:
    """`c` has resumed only after its step was told: its word may not stand before that."""
    back = NodeResumed(node="a", generation=1, steps={1: 8})
    late = NodeResumed(node="c", generation=1, steps={3: 8})
    news = [back, steps("a", 1, 7, w1=8), steps("c", 1, 7, w3=8), late, steps("b", 1, 7, w2=8)]
    together = steps("a", 1, 7, w1=8, w3=8)
    assert asyncio.run(heard(FEW_AGENTS + 1, *news)) == [back, together, late, news[-1]]
