"""A worker that sends invalid data is disconnected and reported. Valid messages are forwarded."""

from __future__ import annotations

import asyncio
import os
import signal
from typing import Any

import pytest

from keepstep.core.events import FailureReported, NodeProgressed, WorkerExited, WorkerSuspected
from keepstep.core.job.validation import why_report_is_impossible
from keepstep.wire.memory import shared_memory

pytestmark = pytest.mark.integration

SEND = """
import worker_side
from keepstep.core.events import (
    FailureReported, FingerprintTaken, Resumed, StateDescribed, StateReceived, WorkerExited
)
from keepstep.core.types import StatePart
from keepstep.wire.messages import ReplayLogStored
c = worker_side.connect_idle()
c.receive()
c.send({source})
print("closed", c.receive(), flush=True)
"""

PART = 'part="parameters", identity="p", tensors=1'
DESCRIBED = 'worker=1, rank=1, step=2, shard="s", place="a whole copy"'

INVALID_MESSAGES = {
    'FailureReported(worker=0, generation=0, reason="of another")': "worker 1 sent a message as worker 0",
    'FailureReported(worker=1, generation=7, reason="")': "generation 7 was never announced, the newest is 0",
    'FailureReported(worker=1, generation=0, reason="", step=-1)': "step cannot be -1",
    'FingerprintTaken(worker=1, rank=2, step=1, shard="", digest="")': "there is no rank 2 with world size 2",
    'FingerprintTaken(worker=1, rank=0, step=1, shard="", digest="")': "runs rank 1 but sent a message for rank 0",
    'ReplayLogStored(worker=1, rank=0, data=b"")': "runs rank 1 but sent a message for rank 0",
    "StateReceived(worker=1, generation=0, transfer_s=0.1, bytes=-4, sources=())": "bytes cannot be -4",
    "Resumed(worker=1, generation=0, step=1 << 60)": "step cannot be 1152921504606846976",
    f"StateDescribed({DESCRIBED}, parts=(StatePart({PART}, bytes=1 << 60),))": "'parameters' cannot be 1152921504606846976",
    f"StateDescribed({DESCRIBED}, parts=(StatePart({PART}, bytes=9, largest={{'w': 10}}),))": "larger than the whole part",
    "WorkerExited(worker=1, status=0)": "WorkerExited is not a valid message from a worker",
}


@pytest.mark.parametrize(
    ("source", "message"), INVALID_MESSAGES.items(), ids=[str(n) for n in range(len(INVALID_MESSAGES))]
)
def test_invalid_message_is_rejected_and_reported(node: Any, source: str, message: str) -> None:
    async def scenario() -> None:
        async with node(SEND.format(source=source), world_size=2) as n:
            await n.start(0, 1)
            await n.announce(0, 0, 1, fresh=True)
            suspected = await n.event(WorkerSuspected, worker=1)
            assert suspected.reason.startswith("protocol violation: ") and message in suspected.reason
            await n.until(lambda: "closed None" in n.log(1), "the worker was not disconnected")

    asyncio.run(scenario())


def test_spare_cannot_send_the_replay_log_of_a_rank(node: Any) -> None:
    """The spare's log would overwrite worker 0's and reach the rank's next replacement."""
    upload = 'ReplayLogStored(worker=worker_side.WORKER, rank=0, data=b"of worker %d" % worker_side.WORKER)'

    async def scenario() -> None:
        async with node(SEND.format(source=upload), world_size=1) as n:
            await n.start(0, 1)
            await n.announce(0, 0, fresh=True)
            suspected = await n.event(WorkerSuspected, worker=1)
            assert "worker 1 runs no rank but sent a message for rank 0" in suspected.reason
            replay_logs = n.agent._peers.replay_logs
            await n.until(lambda: replay_logs.get(0) is not None, "the replay log of worker 0")
            assert replay_logs.get(0) == b"of worker 0"

    asyncio.run(scenario())


CORRUPT_COUNTER = """
import signal
import worker_side
c = worker_side.connect_idle()
c.receive()
segment = worker_side.segment()
segment.generation, segment.step = 0, 3
if worker_side.WORKER:
    segment._words[{word}] = {value}
print("written", flush=True)
signal.pause()
"""


def test_invalid_counter_is_blamed_only_on_its_worker(node: Any) -> None:
    async def scenario() -> None:
        code = CORRUPT_COUNTER.format(word=shared_memory._WORD_PUBLISHED, value=(1 << 53) + 1)
        async with node(code, world_size=2) as n:
            await n.start(0, 1)
            await n.announce(0, 0, 1, fresh=True)
            suspected = await n.event(WorkerSuspected, worker=1)
            assert suspected.reason.startswith("protocol violation") and suspected.published == 0
            assert "published cannot be 9007199254740993" in suspected.reason
            await n.until(lambda: any(getattr(e, "steps", {}).get(0) == 3 for e in n.events), "progress")
            reported = [event for event in n.events if isinstance(event, NodeProgressed)]
            assert all(why_report_is_impossible(event, world_size=2, newest=0) is None for event in reported)

    asyncio.run(scenario())


def test_exit_is_reported_despite_corrupt_counters(node: Any) -> None:
    async def scenario() -> None:
        code = CORRUPT_COUNTER.format(
            word=f"{shared_memory._WORD_STEP}] = segment._words[{shared_memory._WORD_PHASE}", value=1 << 60
        )
        async with node(code, world_size=2) as n:
            await n.start(0, 1)
            await n.announce(0, 0, 1, fresh=True)
            await n.until(lambda: "written" in n.log(1), "the counters were not corrupted")
            os.kill(n.pid(1), signal.SIGKILL)
            exited = await n.event(WorkerExited, worker=1)
            assert (exited.status, exited.step, exited.phase) == (-signal.SIGKILL, 0, "unknown")

    asyncio.run(scenario())


def test_valid_message_is_forwarded(node: Any) -> None:
    async def scenario() -> None:
        valid = 'FailureReported(worker=worker_side.WORKER, generation=0, reason="a peer is gone", step=3)'
        async with node(SEND.format(source=valid), world_size=2) as n:
            await n.start(0, 1)
            await n.announce(0, 0, 1, fresh=True)
            await n.event(FailureReported, worker=0, reason="a peer is gone")
            await n.event(FailureReported, worker=1, reason="a peer is gone")

    asyncio.run(scenario())
