"""Reports from many nodes are merged into few events, and each agent's reports stay in order."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from keepstep.controller.agents.batching import BATCHING_THRESHOLD, ReportBatcher
from keepstep.core.actions import Persist
from keepstep.core.events import Event, NodeProgressed, NodeRecoveryPlanned, NodeResumed, WorkerExited
from tests.support.waiting import wait_until_async

DEAD = WorkerExited(worker=1, status=-9)


def steps(node: str, generation: int, published: int, **by_worker: int) -> NodeProgressed:
    return NodeProgressed(
        node=node,
        generation=generation,
        published=published,
        steps={int(w[1:]): step for w, step in by_worker.items()},
    )


def plan(node: str, worker: int, course: str = "keep") -> NodeRecoveryPlanned:
    return NodeRecoveryPlanned(
        node=node,
        generation=1,
        target=7,
        course=course,
        reason="r",
        connected_s={worker: 0.1},
        voted_s={worker: 0.2},
    )


async def queued_events(agents: int, *events: Event) -> list[Event | Persist]:
    """Return the events that reach the queue, without sending a further event to flush it."""
    queue: asyncio.Queue[Event | Persist] = asyncio.Queue(1)
    batcher = ReportBatcher(queue, lambda: agents)
    found: list[Event | Persist] = []

    async def listen() -> None:
        while True:
            found.append(await queue.get())

    listening = asyncio.create_task(listen())
    for event in events:
        await batcher.submit(event)
    await wait_until_async(
        lambda: sum(len(item.steps) for item in found if isinstance(item, NodeProgressed)) >= 3, 10
    )
    listening.cancel()
    return found


def test_progress_of_many_nodes_is_merged() -> None:
    first, second, third = steps("a", 1, 7, w1=8), steps("b", 1, 8, w2=9), steps("c", 1, 8, w3=8)
    (merged,) = asyncio.run(queued_events(BATCHING_THRESHOLD + 1, first, second, third))
    assert isinstance(merged, NodeProgressed)
    assert (merged.generation, merged.published, merged.steps) == (1, 8, {1: 8, 2: 9, 3: 8})
    assert first.steps == {1: 8}
    assert asyncio.run(queued_events(BATCHING_THRESHOLD, first, second, third)) == [first, second, third]


def test_exit_and_new_generation_keep_their_order_with_progress() -> None:
    first, second, third = steps("a", 1, 7, w1=8), steps("b", 1, 7, w2=8), steps("c", 2, 8, w3=8)
    assert asyncio.run(queued_events(BATCHING_THRESHOLD + 1, first, DEAD, second, third)) == [
        first,
        DEAD,
        second,
        third,
    ]


def test_recovery_reports_are_merged_by_kind() -> None:
    reports = [
        plan("a", 1),
        plan("b", 2, "receive"),
        NodeResumed(node="a", generation=1, steps={1: 8}),
        plan("c", 3),
        NodeResumed(node="b", generation=1, steps={2: 8}),
        steps("a", 1, 7, w1=8),
        NodeResumed(node="c", generation=1, steps={3: 8}),
        steps("b", 1, 7, w2=8),
        steps("c", 1, 8, w3=8),
    ]
    kept, received, resumed, progressed = asyncio.run(queued_events(BATCHING_THRESHOLD + 1, *reports))
    assert kept == replace(plan("a", 1), connected_s={1: 0.1, 3: 0.1}, voted_s={1: 0.2, 3: 0.2})
    assert received == plan("b", 2, "receive")
    assert resumed == NodeResumed(node="a", generation=1, steps={1: 8, 2: 8, 3: 8})
    assert progressed == steps("a", 1, 8, w1=8, w2=8, w3=8)


def test_report_is_not_merged_into_a_batch_older_than_its_nodes_last() -> None:
    """Node `c` reported progress before it resumed, so its NodeResumed must not move ahead of that."""
    back = NodeResumed(node="a", generation=1, steps={1: 8})
    late = NodeResumed(node="c", generation=1, steps={3: 8})
    reports = [back, steps("a", 1, 7, w1=8), steps("c", 1, 7, w3=8), late, steps("b", 1, 7, w2=8)]
    merged = steps("a", 1, 7, w1=8, w3=8)
    assert asyncio.run(queued_events(BATCHING_THRESHOLD + 1, *reports)) == [back, merged, late, reports[-1]]
