"""Requests and reachability probes to other agents."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from keepstep.agent.peers.client import CALL_FAILURES, call, probe
from keepstep.core.actions import Probe
from keepstep.core.events import ProbeAnswered
from keepstep.errors import WireError
from keepstep.wire.messages import (
    PeerFetch,
    PeerFetched,
)
from tests.unit.agent.peers.cluster import TOKEN, Cluster, run


def test_call_fails_for_a_wrong_token_or_address(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        address = nodes["a"].peers.address
        request = PeerFetch(what="record", rank=0)
        answer = await call(address, request, token=TOKEN, node="x", timeout_s=5)
        assert answer == PeerFetched(data=None)
        with pytest.raises(WireError, match="token"):
            await call(address, request, token="wrong", node="x", timeout_s=5)
        with pytest.raises(CALL_FAILURES):
            await call("127.0.0.9:1", request, token=TOKEN, node="x", timeout_s=5)
        with pytest.raises(CALL_FAILURES):
            await call("nonsense", request, token=TOKEN, node="x", timeout_s=5)

    run(tmp_path, scenario)


def test_probe_retries_until_the_host_responds() -> None:
    """The first packet is lost, and the kernel would retransmit it only after one second."""

    async def scenario() -> None:
        with socket.socket() as full:
            full.bind(("127.0.0.9", 0))
            full.listen(0)
            where = full.getsockname()
            with socket.create_connection(where):
                asked = asyncio.create_task(probe(f"127.0.0.9:{where[1]}", 0.6))
                await asyncio.sleep(0.1)
                full.accept()[0].close()
                assert await asked == "reached"

    asyncio.run(scenario())


def test_probe_distinguishes_reached_refused_and_silent(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        address = nodes["a"].peers.address
        answers: asyncio.Queue[ProbeAnswered] = asyncio.Queue()
        nodes["b"].peers.probe(Probe(node="a", peer=address, by="b", timeout_s=5), answers.put_nowait)
        assert await asyncio.wait_for(answers.get(), 10) == ProbeAnswered(node="a", by="b", outcome="reached")
        await nodes["a"].peers.close()
        assert await probe(address, 5) == "refused"
        assert await probe("", 5) == "silent"
        with socket.socket() as full:  # a full accept queue drops new connections silently
            full.bind(("127.0.0.9", 0))
            full.listen(0)
            where = full.getsockname()
            with socket.create_connection(where):
                fillers = [socket.socket() for _ in range(3)]
                for filler in fillers:
                    filler.setblocking(False)
                    filler.connect_ex(where)
                assert await probe(f"127.0.0.9:{where[1]}", 0.3) == "silent"
                for filler in fillers:
                    filler.close()

    run(tmp_path, scenario)
