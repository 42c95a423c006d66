"""Find the current controller after a failover, by asking the agents listed in the ledger."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import Any

from keepstep.agent.peers.client import CALL_FAILURES, call
from keepstep.client.connect import http_url
from keepstep.config.auth import Credentials
from keepstep.controller.failover import apply_membership_change
from keepstep.core.failover.election import Quorum
from keepstep.core.failover.messages import ControllerMoved, LeaderQuery
from keepstep.ledger.rundir import AccessDeniedError, RunDirectory
from keepstep.ledger.store import LedgerEntry

CALL_TIMEOUT_S = 2.0


def quorum_from_ledger(entries: Iterable[LedgerEntry]) -> Quorum:
    """Rebuild the failover membership from ledger entries."""
    quorum = Quorum()
    for entry in entries:
        if apply_membership_change(quorum, entry):
            body = entry.value()
            quorum.seat, quorum.term = body["seat"], body["term"]
    return quorum


def peers_from_ledger(entries: Iterable[LedgerEntry]) -> dict[str, str]:
    """Return each agent's listening address by node, from ledger entries."""
    found = {}
    for entry in entries:
        if entry.kind == "note" and '"about":"node"' in entry.body:
            body = entry.value()
            found[str(body["node"])] = str(body["peer"])
    return found


def failover_status(run: RunDirectory, entries: Iterable[LedgerEntry]) -> dict[str, Any]:
    """Return the failover fields of the status of an unresponsive controller.

    `fields` lists the nodes that can replace it. `goes_on_at` is the new controller's URL, if one of them
    knows it.
    """
    quorum = quorum_from_ledger(entries)
    if len(quorum.followers) < 2:
        return {}
    fields = {"heirs": list(quorum.followers), "goes_on_at": None}
    try:
        left = run.address(dead=True)
    except AccessDeniedError:
        return fields
    if left is None:
        return fields
    found = successor_from_ledger(entries, quorum, left.job, Credentials(token=left.token, tls=left.tls))
    return fields if found is None else {**fields, "goes_on_at": http_url(found.url)}


def successor_from_ledger(
    entries: Iterable[LedgerEntry], quorum: Quorum, job: str, trust: Credentials
) -> ControllerMoved | None:
    """Ask the followers listed in a ledger for a newer controller."""
    peers = peers_from_ledger(entries)
    addresses = [peers.get(name, "") for name in quorum.followers]
    return asyncio.run(find_successor(addresses, job, quorum.term, trust))


async def find_successor(
    peers: Sequence[str], job: str, term: int, trust: Credentials
) -> ControllerMoved | None:
    """Return the newest controller with a term above `term` that one of the peers knows, if any."""
    answers = await asyncio.gather(*(call_agent(peer, LeaderQuery(job=job), trust) for peer in peers))
    known = [one for one in answers if isinstance(one, ControllerMoved) and one.url and one.term > term]
    return max(known, key=lambda one: one.term, default=None)


async def call_agent(peer: str, message: object, trust: Credentials) -> object:
    """Send a message to an agent and return its reply, or None if it cannot be reached."""
    if not peer or trust.token is None:
        return None
    tls = None if trust.tls is None else trust.tls.client()
    with contextlib.suppress(*CALL_FAILURES):
        answer: object = await call(
            peer, message, token=trust.token, node="", timeout_s=CALL_TIMEOUT_S, tls=tls
        )
        return answer
    return None
