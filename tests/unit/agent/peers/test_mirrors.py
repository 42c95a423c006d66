"""Mirrors on agents' peer services, reached as a worker reaches them."""

import asyncio
import json
import socket
import threading
from types import SimpleNamespace

from keepstep.agent.metrics import NodeMetrics
from keepstep.worker.mirror.transport.client import MirrorClient
from keepstep.worker.process.connections.peer_client import PeerDirectory
from tests.support.waiting import wait_until_async
from tests.unit.agent.peers.cluster import TOKEN, run

WAIT_S = 30.0


async def write(nodes, node, worker, generation=0):
    directory = PeerDirectory(SimpleNamespace(node="a", worker=worker, token=TOKEN))
    directory.note(nodes["a"].membership.newest)
    writer = MirrorClient(directory.dial_mirror, lambda *_: None, print).writer(node, 1, generation, 1 << 20)
    await asyncio.to_thread(writer.wait, writer.put("base", [b"state"], step=5), WAIT_S)
    return writer


async def holders(node, rank=1):
    return json.loads((await node.fetch(9, "mirror", rank)).data)


def test_mirror_is_found_on_any_node_until_the_job_restarts(tmp_path):
    async def scenario(nodes):
        nodes.announce(0, 0, 1, mirrors={1: "c"})
        writers = [await write(nodes, node, 1) for node in ("a", "b")]
        assert [writer.shares_memory for writer in writers] == [True, False]
        assert await holders(nodes["a"]) == await holders(nodes["c"]) == ["a", "b"]
        assert await holders(nodes["c"], rank=0) == [] and not nodes["c"].peers.mirrors.server.address
        store, idle = nodes["b"].peers.mirrors.store, SimpleNamespace(living=list, lost_since_s=None)
        text = NodeMetrics("b", 1, idle, idle, idle, store.usage).text().decode()
        assert f'keepstep_agent_mirror_bytes{{rank="1"}} {writers[1].held_bytes}.0' in text

        nodes.announce(1, 0, 2, mirrors={1: "b"})
        assert not await asyncio.to_thread(writers[1].wait, writers[1].drop(["base"]), WAIT_S)
        assert "not a member of generation 1" in (await write(nodes, "b", 1)).reason
        assert await holders(nodes["c"]) == ["a", "b"]

        nodes.announce(2, 3, 4, lost="b", fresh=True)  # b misses the restart
        assert await holders(nodes["c"]) == []
        await wait_until_async(lambda: not store.usage(), WAIT_S)
        for writer in writers:
            writer.close()

    run(tmp_path, scenario)
    assert not [thread for thread in threading.enumerate() if thread.name == "keepstep-mirror-listener"]


def test_silent_node_does_not_hide_a_mirror(tmp_path, monkeypatch):
    monkeypatch.setattr("keepstep.agent.peers.mirrors.LOOKUP_TIMEOUT_S", 0.0)
    monkeypatch.setattr("keepstep.agent.peers.mirrors.PATIENT_LOOKUP_TIMEOUT_S", 600.0)

    async def scenario(nodes):
        with socket.create_server(("127.0.0.9", 0)) as silent:
            nodes.announce(0, 0, 1, mirrors={1: "b"}, peers={"c": f"127.0.0.9:{silent.getsockname()[1]}"})
            (await write(nodes, "b", 1)).close()
            assert await holders(nodes["a"]) == ["b"]
            assert await holders(nodes["a"], rank=0) == []

    run(tmp_path, scenario)


def test_entries_are_stored_while_the_event_loop_is_blocked(tmp_path):
    async def scenario(nodes):
        nodes.announce(0, 0, 1, mirrors={1: "b"})
        writer = await write(nodes, "b", 1)
        assert writer.wait(writer.put("log", [bytearray(32 << 20)], step=6), WAIT_S)
        writer.close()

    run(tmp_path, scenario)
