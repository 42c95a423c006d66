"""Checks that this node can reach other nodes, whose network may differ from the controller's.

The agent probes its backup node and reports nothing while the probes succeed.
`keepstep.core.job.failures.partition` acts on the reports.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

from keepstep.agent.peers.client import probe
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.core.detection.heartbeats import PROBE_TIMEOUT_S
from keepstep.core.events import ReachabilityChanged

PROBE_INTERVAL_S = 0.5


async def probe_backup_node(
    node: str, announcements: AnnouncedMembership, send: Callable[[ReachabilityChanged], None]
) -> None:
    """Report each failed probe and the first successful one after a failure. Runs until cancelled."""
    last_probe_failed = False
    while True:
        already_waited_s = PROBE_TIMEOUT_S if last_probe_failed else 0.0
        await asyncio.sleep(PROBE_INTERVAL_S - already_waited_s)
        if (newest := announcements.newest) is None:
            continue
        address = newest.peers.get(newest.keepers.get(node, ""))
        if address is None and last_probe_failed:  # the node lost its ranks, and with them its backup node
            others = [peer for name, peer in newest.peers.items() if name != node]
            address = random.choice(others) if others else None
        if address is not None:
            answered = await probe(address, PROBE_TIMEOUT_S) != "silent"
            if last_probe_failed or not answered:
                send(ReachabilityChanged(node=node, answered=answered))
            last_probe_failed = not answered
