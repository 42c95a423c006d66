"""The worker protocol over a real socket: announcements, fencing, the store and state records."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import stat
from pathlib import Path
from typing import Any

import pytest

from keepstep.core.actions import Release, StandBy
from keepstep.core.events import ScriptFailed, WorkerExited, WorkerIdle
from keepstep.wire import codec
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, Hello
from keepstep.wire.transport import framing

pytestmark = pytest.mark.integration

# Prints the type and generation of every message that it receives.
LISTEN = """
import worker_side
c = worker_side.connect_idle()
while (m := c.receive()):
    print(type(m).__name__, getattr(getattr(m, "generation", None), "number", ""))
"""


async def expect_messages(n: Any, worker: int, *expected: str) -> None:
    await n.until(lambda: n.log(worker).split("\n")[:-1] == [*expected], f"worker {worker}: {expected}")


def test_workers_receive_announcements_and_removed_members_are_fenced(node: Any) -> None:
    async def scenario() -> None:
        async with node(LISTEN) as n:
            await n.start(0, 1, 2)
            await n.send(StandBy(worker=2, rehearse_rank=1))
            await n.announce(0, 0, 1, fresh=True)
            await n.announce(1, 0, 2)
            await expect_messages(n, 0, "Announce 0", "Announce 1")
            await expect_messages(n, 1, "Announce 0", "Fenced ")
            await expect_messages(n, 2, "StandBy ", "Announce 0", "Announce 1")
            await n.send(Release(workers=(0, 2)))
            await expect_messages(n, 0, "Announce 0", "Announce 1", "Release ")

    asyncio.run(scenario())


def test_exit_reason_is_reported_before_the_exit(node: Any) -> None:
    """The worker waits for an acknowledgement. Without it, the exit was often reported first."""
    code = """
import os, worker_side
from keepstep.core.events import ScriptFailed
from keepstep.wire.messages import ExitReasonReceived
c = worker_side.connect_idle()
c.send(ScriptFailed(worker=worker_side.WORKER, summary="CUDA error", traceback=""))
c.expect(ExitReasonReceived)
os._exit(79)
"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(*range(6))
            for worker in range(6):
                await n.event(WorkerExited, worker=worker)
            for worker in range(6):
                reported = [type(event) for event in n.events if getattr(event, "worker", None) == worker]
                assert reported == [WorkerIdle, ScriptFailed, WorkerExited]

    asyncio.run(scenario())


def test_repeated_announcement_is_forwarded_but_an_older_one_is_not(node: Any) -> None:
    async def scenario() -> None:
        async with node(LISTEN) as n:
            await n.start(0)
            await n.announce(3, 0)
            await n.announce(2, 0)
            await n.announce(3, 0)
            await expect_messages(n, 0, "Announce 3", "Announce 3")

    asyncio.run(scenario())


def test_late_worker_receives_the_announcement_on_connect(node: Any) -> None:
    code = f"import time; time.sleep(0.5){LISTEN}"

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1, idle=False)
            await n.announce(0, 0, 1)
            await n.event(WorkerIdle, worker=1)
            await expect_messages(n, 1, "Announce 0")

    asyncio.run(scenario())


def test_fenced_worker_that_connects_late_is_rejected(node: Any) -> None:
    code = (
        """
import time, worker_side
if worker_side.WORKER == 1:
    time.sleep(0.5)
    store = worker_side.Connection("store")
    print(type(store.receive()).__name__, store.receive())
"""
        + LISTEN
    )

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1, 2, idle=False)
            await n.announce(0, 0, 1)
            await n.announce(1, 0, 2)
            await n.event(WorkerIdle, worker=1)
            await expect_messages(n, 1, "Fenced None", "Fenced ")

    asyncio.run(scenario())


def test_store_follows_torch_semantics(node: Any) -> None:
    code = """
import threading, time, worker_side
c = worker_side.connect_idle()
c.receive()
s = worker_side.Connection("store")
if worker_side.WORKER == 0:
    got = s.ask("get", "g0/late", timeout_s=10)
    print("get", got.ok, got.values)
    print("add", [s.ask("add", "g0/n", amount=k).number for k in (5, -2)], s.ask("get", "g0/n").values)
    print("miss", s.ask("get", "g0/never", timeout_s=0.1).detail)
    print("check", s.ask("check", "g0/n", "g0/late").number, s.ask("check", "g0/n", "g0/x").number)
    print("cas", s.ask("compare_set", "g0/c", value=b"a").values, s.ask("compare_set", "g0/c", value=b"b",
          expected=b"z").values, s.ask("compare_set", "g0/c", value=b"b", expected=b"a").values)
    print("delete", s.ask("delete", "g0/c").number, s.ask("delete", "g0/c").number)
    print("old", s.ask("get", "g0/never", timeout_s=20).detail)
else:
    time.sleep(0.2)
    s.ask("set", "g0/late", value=b"\\x00\\xff")
while c.receive(): pass
"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1)
            await n.announce(0, 0, 1)
            await n.until(lambda: "delete" in n.log(0), "store")
            await n.announce(1, 0, 1)
            await n.announce(2, 0, 1)
            await n.until(lambda: "old" in n.log(0), "store")
            assert n.log(0).splitlines() == [
                "get True (b'\\x00\\xff',)",
                "add [5, 3] (b'3',)",
                "miss timeout",
                "check 1 0",
                "cas (b'a',) (b'a',) (b'b',)",
                "delete 1 0",
                "old this generation is over",
            ]

    asyncio.run(scenario())


def test_killed_ranks_record_is_found_by_lineage_in_shared_memory(node: Any) -> None:
    code = """
import worker_side
from keepstep.wire.messages import Fetch, Fetched, ReplayLogStored
c = worker_side.connect_idle()
c.receive()
if worker_side.WORKER == 0:
    p = worker_side.segment()
    p.write_record("gate", 4, "a" * 32, b"gate of 4")
    p.write_record("start", 4, "a" * 32, b"start of 4")
    p.write_record("gate", 5, "b" * 32, b"gate of 5")
    c.send(ReplayLogStored(worker=0, rank=0, data=b"log"))
    print("ready")
while (m := c.receive()) and worker_side.WORKER == 0: pass
for what, rank, lineage in [("record", 0, "a" * 32), ("record", 0, "b" * 32), ("record", 0, "c" * 32),
                            ("record", 1, ""), ("journal", 0, ""), ("journal", 1, "")]:
    c.send(Fetch(request=7, what=what, rank=rank, lineage=lineage))
    found = c.expect(Fetched)
    print(found.request, found.data, "|", found.detail)
"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1, 2)
            await n.announce(0, 0, 1)
            await n.until(lambda: n.log(0) == "ready\n", "record")
            os.kill(n.pid(0), signal.SIGKILL)
            await n.event(WorkerExited, worker=0)
            await n.announce(1, 2, 1)
            await n.until(lambda: n.log(2).count("\n") == 6, "fetch")
            assert n.log(2).splitlines() == [
                "7 b'start of 4' | start of step 4, saved by worker 0",
                "7 b'gate of 5' | gate of step 5, saved by worker 0",
                f"7 None | no state record of rank 0 matches lineage {'c' * 32}: stored steps are [4, 5]",
                "7 None | no state record of rank 1 matches lineage (initial): none is stored on this node",
                "7 b'log' | ",
                "7 None | no replay log of rank 1 is stored on this node",
            ]

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ("token='wrong'", "the token does not match this job's"),
        ("version=99", f"the worker uses protocol 99, but this agent uses {PROTOCOL_VERSION}"),
        ("worker=7", "this node has no live worker 7"),
    ],
)
def test_invalid_hello_is_rejected_with_a_reason(node: Any, changed: str, reason: str) -> None:
    code = f"""
import worker_side
c = worker_side.Connection({changed})
print(c.receive().reason)
print(c.receive())
worker_side.connect_idle().receive()"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0)
            assert n.log(0).splitlines() == [reason, "None"]

    asyncio.run(scenario())


def test_process_outside_the_workers_group_is_rejected_despite_the_token(node: Any) -> None:
    async def scenario() -> None:
        async with node(LISTEN) as n:
            await n.start(0)
            path = n.agent._dirs.sockets / "agent.sock"
            assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700 and len(str(path)) < 60

            def speak() -> Any:
                with socket.socket(socket.AF_UNIX) as sock:
                    sock.settimeout(10)
                    sock.connect(str(path))
                    hello = Hello(
                        version=PROTOCOL_VERSION, token=n.token, worker=0, pid=n.pid(0), role="store"
                    )
                    framing.send_frame(sock, codec.encode(hello))
                    return codec.decode(framing.recv_frame(sock) or b"")

            answer = await asyncio.to_thread(speak)
            assert answer == Fenced(reason=f"process {os.getpid()} does not belong to worker 0")

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "junk",
    [
        "c.sock.sendall(b'\\xff\\xff\\xff\\xff')",  # a frame of 4 GiB
        "c.sock.sendall(b'\\x00\\x00\\x00\\x05' + b'{nope')",
        "c.send(WorkerIdle(worker=1, readiness='warm'))",  # impersonates another worker
        "c.send(worker_side.Hello(version=1, token='', worker=0, pid=1, role='store'))",
    ],
)
def test_protocol_violation_closes_only_that_connection(node: Any, junk: str) -> None:
    code = f"""
import worker_side
from keepstep.core.events import WorkerIdle
if worker_side.WORKER == 0:
    c = worker_side.connect_idle()
    {junk}
    print(c.receive())
worker_side.connect_idle().receive()"""

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1)
            await n.until(lambda: n.log(0) == "None\n", "the connection is still open")
            idle = [e.worker for e in n.events if isinstance(e, WorkerIdle)]
            assert idle.count(1) == 1

    asyncio.run(scenario())


def test_segments_are_private_to_the_user(node: Any) -> None:
    async def scenario() -> None:
        async with node(LISTEN) as n:
            await n.start(0)
            segment = n.segment_dir / "worker-0.page"
            assert stat.S_IMODE(segment.stat().st_mode) == 0o600
            assert all(
                stat.S_IMODE(Path(p).stat().st_mode) == 0o700 for p in (n.segment_dir, n.segment_dir.parent)
            )

    asyncio.run(scenario())


ADVANCE = """
import worker_side
c, p = worker_side.connect_idle(), worker_side.segment()
while (m := c.receive()):
    p.generation = m.generation.number
    p.step, p.published = 10 * p.generation + 9, 10 * p.generation + 8
    print("in", p.generation)
"""


def test_dead_workers_segment_is_kept_until_it_is_superseded(node: Any) -> None:
    async def scenario() -> None:
        async with node(ADVANCE) as n:
            await n.start(0, 1, 2)
            await n.announce(0, 0, 1)
            await n.until(lambda: "in 0" in n.log(1), "generation 0")
            os.kill(n.pid(1), signal.SIGKILL)
            await n.event(WorkerExited, worker=1)
            kept = [n.segment_dir / "worker-1.page", n.segment_dir / "worker-0.page"]
            for generation in (1, 2):
                await n.announce(generation, 0, 2)
                await n.until(lambda g=generation: f"in {g}" in n.log(2), "generation")
            assert all(path.exists() for path in kept)
            await n.announce(3, 0, 2)
            await n.until(lambda: not kept[0].exists(), "the segment was not removed")
            assert kept[1].exists()

    asyncio.run(scenario())


def test_full_restart_resets_the_published_step(node: Any) -> None:
    code = ADVANCE.replace("10 * p.generation + 8", "58 if p.generation == 5 else 1")

    async def scenario() -> None:
        async with node(code) as n:
            await n.start(0, 1, 2)
            await n.announce(5, 0, fresh=True)
            await n.until(lambda: "in 5" in n.log(0), "generation 5")
            os.kill(n.pid(0), signal.SIGKILL)
            assert (await n.event(WorkerExited, worker=0)).published == 58
            await n.announce(6, 2, fresh=True)
            await n.until(lambda: "in 6" in n.log(1) and "in 6" in n.log(2), "generation 6")
            os.kill(n.pid(1), signal.SIGKILL)
            assert (await n.event(WorkerExited, worker=1)).published == 1

    asyncio.run(scenario())
