"""Puts one question to any number of agents (see `keepstep.agent.control.rpc`) and waits for their answers together.

Thousands may be asked after an incident: the question is encoded once, and there is one deadline and no task for each.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.controller.agents.connection import AgentLink
from keepstep.errors import KeepstepError
from keepstep.wire.codec import encode
from keepstep.wire.messages import Answer, Ask

YIELD_AFTER = 64  # nodes

_requests = itertools.count(1)


class UnknownNodeError(KeepstepError):
    """No agent has joined the job under this node name."""

    def __init__(self, node: str) -> None:
        super().__init__(f"there is no node {node}")


async def ask_all(
    links: Mapping[str, AgentLink],
    nodes: Sequence[str],
    what: str,
    about: Mapping[str, Any],
    timeout_s: float | None,
) -> list[Answer]:
    """As many answers as `nodes`, in their order; who cannot answer, or does not in time, has one that is not `ok`.

    `timeout_s` None: the agents shall do what the question takes, and say nothing. There are no answers then.
    """
    if timeout_s is None:
        order = encode(Ask(request=0, what=what, about=about))
        for place, node in enumerate(nodes, 1):
            if node in links:
                links[node].send(order)
            if place % YIELD_AFTER == 0:
                await asyncio.sleep(0)  # a failure elsewhere does not wait for thousands to be told
        return []
    request = next(_requests)
    question = encode(Ask(request=request, what=what, about=about))
    answers: dict[str, Answer] = {}
    missing = set(nodes)
    over = asyncio.Event()

    def hear(node: str, answer: Answer) -> None:
        answers[node] = answer
        missing.discard(node)
        if not missing:
            over.set()

    for node in nodes:
        why_not = links[node].ask(request, question, hear) if node in links else str(UnknownNodeError(node))
        if why_not:
            hear(node, Answer(request=request, ok=False, detail=why_not))
    try:
        if missing:
            await asyncio.wait_for(over.wait(), timeout_s)
    except TimeoutError:
        for node in missing:
            late = f"the agent of {node} did not answer within {timeout_s:g} s"
            answers[node] = Answer(request=request, ok=False, detail=late)
    finally:
        for node in missing:
            links[node].forget(request)
    return [answers[node] for node in nodes]
