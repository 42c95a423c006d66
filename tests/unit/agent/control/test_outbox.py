"""The outbox is bounded and never drops critical events."""

from __future__ import annotations

import asyncio

from keepstep.agent.control.outbox import Outbox
from keepstep.core.events import Event, FailureReported, NodeProgressed, NodeResumed, Resumed, WorkerExited


def progress(step: int, *workers: int, generation: int = 0) -> NodeProgressed:
    steps = dict.fromkeys(workers or (0,), step)
    return NodeProgressed(node="a", generation=generation, published=step, steps=steps)


async def drained(outbox: Outbox) -> list[Event]:
    found = []
    while len(outbox):
        ticket, event = await outbox.first()
        found.append(event)
        outbox.done(ticket)
    return found


def test_progress_reports_are_merged() -> None:
    outbox = Outbox()
    outbox.put(progress(3, 7))
    for step in range(1000):
        outbox.put(progress(step, 0, 1))
    newest = NodeProgressed(node="a", generation=0, published=999, steps={7: 3, 0: 999, 1: 999})
    assert asyncio.run(drained(outbox)) == [newest]


def test_progress_of_an_older_generation_is_not_merged() -> None:
    outbox = Outbox()
    outbox.put(progress(9, 7))
    outbox.put(progress(4, 0, generation=1))
    assert asyncio.run(drained(outbox)) == [progress(4, 0, generation=1)]


def test_full_outbox_keeps_exits_and_failure_reports() -> None:
    outbox = Outbox(limit=4)
    exits = [WorkerExited(worker=w, status=1) for w in range(5)]
    report = FailureReported(worker=1, generation=0, reason="gone")
    outbox.put(progress(1, 7))
    outbox.put(Resumed(worker=0, generation=0, step=1))
    for event in [report, *exits]:
        outbox.put(event)
    assert outbox.dropped == 2
    assert asyncio.run(drained(outbox)) == [report, *exits]


def test_event_stays_queued_until_sent() -> None:
    async def scenario() -> None:
        outbox = Outbox()
        waiting = asyncio.create_task(outbox.first())
        await asyncio.sleep(0)
        outbox.put(progress(1))
        ticket, _ = await asyncio.wait_for(waiting, 5)
        outbox.put(progress(2))  # replaces the report in flight and must still be sent
        outbox.done(ticket)
        assert await drained(outbox) == [progress(2)]

    asyncio.run(scenario())


def test_matching_events_are_batched_without_delaying_others() -> None:
    async def scenario() -> None:
        outbox = Outbox()
        back = [Resumed(worker=worker, generation=1, step=4) for worker in range(3)]
        outbox.put(back[0])
        others = asyncio.create_task(outbox.next("a", others_s=60))
        await asyncio.sleep(0)
        outbox.put(back[1])
        ended = WorkerExited(worker=9, status=-9)
        outbox.put(ended)  # ends the 60 s batching window immediately
        outbox.put(back[2])
        tickets, event = await asyncio.wait_for(others, 20)
        assert event == NodeResumed(node="a", generation=1, steps={0: 4, 1: 4})
        outbox.done(*tickets)
        tickets, event = await outbox.next("a", others_s=60)
        assert event == ended
        outbox.done(*tickets)
        tickets, event = await outbox.next("a", others_s=0)
        assert event == back[2]

    asyncio.run(scenario())
