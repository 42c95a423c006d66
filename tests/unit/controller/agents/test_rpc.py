"""Requests without a reply: the agents execute them and send no answer."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from keepstep.agent.rpc import RpcHandlers
from keepstep.controller.agents.connection import AgentLink
from keepstep.controller.agents.rpc import ask_all
from keepstep.wire.codec import decode
from keepstep.wire.messages import Answer, Ask


class Link(AgentLink):
    """Records sent messages."""

    def __init__(self, node: str) -> None:
        super().__init__(node)
        self.sent: list[Any] = []

    def send(self, message: object) -> None:
        assert isinstance(message, bytes)
        self.sent.append(decode(message))


def test_large_broadcast_yields_to_other_tasks() -> None:
    async def scenario() -> None:
        links = {str(number): Link(str(number)) for number in range(1000)}
        sending = asyncio.create_task(ask_all(links, tuple(links), "evidence", {}, None))
        await asyncio.sleep(0)
        sent = sum(len(link.sent) for link in links.values())
        assert 0 < sent < 100
        assert await sending == [] and all(link.sent for link in links.values())

    asyncio.run(scenario())


def test_request_without_timeout_is_executed_but_not_answered() -> None:
    done: list[Mapping[str, Any]] = []
    answers: list[Answer] = []

    async def write(about: Mapping[str, Any]) -> bytes:
        done.append(about)
        return b"a long summary"

    async def scenario() -> None:
        links = {node: Link(node) for node in ("a", "b")}
        assert await ask_all(links, ("a", "b", "gone"), "evidence", {"incident": 1}, None) == []
        questions = RpcHandlers()
        questions.add("evidence", write)
        for link in links.values():
            (asked,) = link.sent
            await questions.serve(asked, answers.append)
        assert done == [{"incident": 1}] * 2 and not answers
        await questions.serve(Ask(request=7, what="evidence"), answers.append)

    asyncio.run(scenario())
    assert [(answer.request, answer.data) for answer in answers] == [(7, b"a long summary")]
