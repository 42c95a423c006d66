"""Failover support for a running controller: the state it replicates, and its contact with absent nodes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import chain, repeat
from typing import TYPE_CHECKING

from keepstep.client.connect import page_of
from keepstep.client.discovery import call_agent, council_in, find_successor, peers_in, successor_in
from keepstep.config.auth import Trust
from keepstep.config.failover_state import Estate, kit_of
from keepstep.config.options import RunOptions
from keepstep.controller import resume
from keepstep.controller.failover import Succession
from keepstep.core.failover.messages import ControllerMoved
from keepstep.errors import UsageError
from keepstep.ledger.store import Entry
from keepstep.wire.messages import JobSpec

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

TELL_AGAIN_S = 1.0
MOST_AT_ONCE = 64
LOOK_S = 5.0
FIRST_WORD_S, LOOK_AGAIN_S = 2.0, 0.05


def succession_of(
    options: RunOptions, spec: JobSpec, entries: Sequence[Entry], port: int
) -> Succession | None:
    """Return the controller's failover configuration, or None if failover does not apply to this job."""
    if not options.outlived or not options.takeover_s:
        return None
    council = council_in(entries)
    if options.estate is not None and options.estate.council.term > council.term:
        council = options.estate.council
    beside = "" if options.node is None else options.node.name or ""
    kit = kit_of(spec, options.failover_settings, options.policy, beside=beside, port=port)
    return Succession(council=council, kit=kit, after_s=options.takeover_s)


async def keep_in_touch(
    controller: Controller, entries: Sequence[Entry], url: str, options: RunOptions
) -> None:
    """Contact disconnected nodes periodically, until cancelled.

    After a failover, send them this controller's address. Also ask disconnected followers whether they follow
    a newer controller, and step down if so. `entries` is the ledger at the time of resumption.
    """
    deputies, job = controller.deputies, controller.spec.job
    council, peers = deputies.council, peers_in(entries)
    trust = Trust(token=controller.token, tls=options.trust.tls)
    news = ControllerMoved(job=job, term=council.term, url=f"{url.replace('http', 'ws', 1)}/agent")
    async with asyncio.TaskGroup() as meanwhile:
        if options.estate is not None and options.estate.beside:
            meanwhile.create_task(_lose(options.estate, controller))
        for wait_s in chain(repeat(TELL_AGAIN_S, 10), repeat(LOOK_S)):
            if options.estate is not None:
                away = [peer for node, peer in peers.items() if node not in controller.nodes]
                await tell_nodes(away, news, trust)
            await asyncio.sleep(wait_s)
            known = {**peers, **deputies.addresses()}
            away = [known.get(name, "") for name in council.deputies if name not in controller.nodes]
            found = await find_successor(away, job, council.term, trust)
            if found is not None:
                deputies.supersede(found.url)


async def _lose(estate: Estate, controller: Controller) -> None:
    """Declare lost the node whose embedded agent exited with the previous controller.

    First wait briefly for other nodes to reconnect. Only they know the current step, which the ledger does
    not record, and no rank can be replaced without them.
    """
    known, until_s = controller.status(1)["published"], time.monotonic() + FIRST_WORD_S
    while controller.status(1)["published"] <= known and time.monotonic() < until_s:
        await asyncio.sleep(LOOK_AGAIN_S)
    reason = "its agent was gone with the earlier controller"
    controller.lose_agent(estate.beside, reason, estate.gone_since_s)


def refuse_superseded(taken: resume.TakenUp, options: RunOptions) -> None:
    """Close the ledger and raise UsageError if another node has already replaced this run's controller."""
    council = council_in(taken.entries)
    if options.estate is not None and options.estate.council.term > council.term:
        return  # just elected
    trust = Trust(token=taken.token, tls=options.trust.tls)
    found = successor_in(taken.entries, council, taken.spec.job, trust)
    if found is not None:
        taken.ledger.close()
        where = page_of(found.url)
        raise UsageError(
            f"job {taken.spec.job} continues without this controller: another node has replaced it, at "
            f"{where}. To add this machine to the job: keepstep agent --join {where} --token-file FILE"
        )


async def tell_nodes(peers: Sequence[str], news: ControllerMoved, trust: Trust) -> None:
    """Send the controller's new address to these agents."""
    for at in range(0, len(peers), MOST_AT_ONCE):
        await asyncio.gather(*(call_agent(peer, news, trust) for peer in peers[at : at + MOST_AT_ONCE]))
