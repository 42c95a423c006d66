"""Whether this node still reaches others: the controller may hear it by another network than the ranks use.

It knocks at the keeper of its records, and says nothing while that answers. What follows is `keepstep.core.detection.partition`'s affair.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

from keepstep.agent.peers.client import probe
from keepstep.agent.workers.membership import Announcements
from keepstep.core.detection.heartbeats import ASKING_S
from keepstep.core.events import ReachabilityChanged

PAUSE_S = 0.5


async def keep_knocking(
    node: str, announcements: Announcements, send: Callable[[ReachabilityChanged], None]
) -> None:
    """Until cancelled: tell of each knock that nobody answers, and of the first behind them that somebody does."""
    missed = False
    while True:
        await asyncio.sleep(PAUSE_S - missed * ASKING_S)
        if (newest := announcements.newest) is None:
            continue
        address = newest.peers.get(newest.keepers.get(node, ""))
        if address is None and missed:  # it has lost its ranks, and its keeper with them
            others = [peer for name, peer in newest.peers.items() if name != node]
            address = random.choice(others) if others else None
        if address is not None:
            answered = await probe(address, ASKING_S) != "silent"
            if missed or not answered:
                send(ReachabilityChanged(node=node, answered=answered))
            missed = not answered
