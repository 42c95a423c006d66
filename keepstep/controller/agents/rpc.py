"""Sends one request to many agents (see `keepstep.agent.rpc`) and gathers their answers.

An incident may involve thousands of agents, so the request is encoded once and there is no per-agent task or
timer.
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
    """Return one answer per node, in order. A node that fails or times out gets an answer with `ok=False`.

    If `timeout_s` is None, the agents execute the request without replying, and the result is empty.
    """
    if timeout_s is None:
        payload = encode(Ask(request=0, what=what, about=about))
        for count, node in enumerate(nodes, 1):
            if node in links:
                links[node].send(payload)
            if count % YIELD_AFTER == 0:
                await asyncio.sleep(0)  # let the controller handle failures in the meantime
        return []
    request = next(_requests)
    payload = encode(Ask(request=request, what=what, about=about))
    answers: dict[str, Answer] = {}
    missing = set(nodes)
    done = asyncio.Event()

    def on_answer(node: str, answer: Answer) -> None:
        answers[node] = answer
        missing.discard(node)
        if not missing:
            done.set()

    for node in nodes:
        error = links[node].ask(request, payload, on_answer) if node in links else str(UnknownNodeError(node))
        if error:
            on_answer(node, Answer(request=request, ok=False, detail=error))
    try:
        if missing:
            await asyncio.wait_for(done.wait(), timeout_s)
    except TimeoutError:
        for node in missing:
            late = f"the agent of {node} did not answer within {timeout_s:g} s"
            answers[node] = Answer(request=request, ok=False, detail=late)
    finally:
        for node in missing:
            links[node].forget(request)
    return [answers[node] for node in nodes]
