"""Store access and state backups for workers on other nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from keepstep.agent.peers.sessions import AgentHandler
from keepstep.wire.backup_frames import pack_record, unpack_ack
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import (
    PeerWelcome,
    StoreReply,
    StoreRequest,
)
from keepstep.wire.transport.framing import write_frame
from tests.support.waiting import wait_until_async
from tests.unit.agent.peers.cluster import A, B, Caller, Cluster, record, run


def test_store_serves_a_remote_worker(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(5, 0, 1)
        worker = await Caller.connect(nodes["a"].peers.address, role="store")

        async def ask(number: int, op: Any, key: str, **rest: Any) -> StoreReply:
            data = await worker.ask(encode(StoreRequest(request=number, op=op, keys=(key,), **rest)))
            reply = decode(data or b"")
            assert isinstance(reply, StoreReply)
            return reply

        assert (await ask(1, "set", "g5/k", value=b"v")).ok
        assert (await ask(2, "get", "g5/k")).values == (b"v",)
        assert (await ask(3, "get", "g3/k")).detail == "this generation is over"
        await write_frame(worker.writer, encode(StoreRequest(request=4, op="get", keys=("g5/late",))))
        worker.writer.close()
        await asyncio.sleep(0.01)  # lets the request arrive
        await wait_until_async(lambda: nodes["a"].store._wait_count == 0, what="the wait to be dropped")

    run(tmp_path, scenario)


def test_records_are_acknowledged_and_an_invalid_one_closes_the_connection(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1)
        worker = await Caller.connect(nodes["a"].peers.address)
        first, second = record(1, A, b"x" * 5000), record(2, B, b"y" + b"x" * 5000)
        assert unpack_ack(await worker.ask(pack_record(first, b"")) or b"") == (1, True)
        assert unpack_ack(await worker.ask(pack_record(second, first.payload)) or b"") == (2, True)
        assert [stored.payload for _, _, stored, _ in nodes["a"].peers.backups.of_rank(1)] == [
            second.payload,
            first.payload,
        ]
        assert await worker.ask(pack_record(record(3, A, b"z", rank=2), second.payload)) is None
        other = await Caller.connect(nodes["a"].peers.address)
        assert await other.ask(pack_record(record(3, A, b"z" * 2000), b"z" * 1000)) is None

    run(tmp_path, scenario)


def test_worker_cannot_send_records_for_another_rank(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1)
        backup_node = nodes["b"].peers
        honest = await Caller.connect(backup_node.address, worker=0)
        assert await honest.ask(pack_record(record(4, A, b"true", rank=0), b"")) is not None
        impostor = await Caller.connect(backup_node.address, worker=1)
        assert await impostor.ask(pack_record(record(4, A, b"false", rank=0), b"")) is None
        impostor = await Caller.connect(backup_node.address, worker=1)
        assert await impostor.ask(pack_record(record(4, A, b"x", generation=(1 << 32) - 1), b"")) is None
        for kind in ("gate", "start"):  # from an unannounced worker, which may be the rank's replacement
            unknown = await Caller.connect(backup_node.address, worker=7)
            early = record(4, A, b"early", rank=0, generation=1, kind=kind)
            assert unpack_ack(await unknown.ask(pack_record(early, b"")) or b"")[1]
        assert (await nodes["b"].fetch(2, "record", 0, A)).data == b"true"
        nodes.announce(1, 7, 1)
        assert (await nodes["b"].fetch(2, "record", 0, A)).data == b"early"

    run(tmp_path, scenario)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_slow_answer_to_another_agent_is_sent_unless_it_is_cancelled(is_cancelled: bool) -> None:
    answer = PeerWelcome(node="a")
    sent: list[bytes] = []
    on_error = Mock()

    async def scenario() -> None:
        asyncio.get_running_loop().set_exception_handler(on_error)
        task = asyncio.create_task(asyncio.sleep(0, answer))
        handler = AgentHandler(Mock(), Mock(), lambda message: task, "a", sent.append)
        handler.received(encode(PeerWelcome(node="b")))
        assert not sent
        if is_cancelled:
            task.cancel()
        await asyncio.wait([task])

    asyncio.run(scenario())
    assert sent == ([] if is_cancelled else [encode(answer)])
    on_error.assert_not_called()
