"""Failover support for a running controller: the state it replicates, and its contact with absent nodes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import chain, repeat
from typing import TYPE_CHECKING

from keepstep import clock
from keepstep.agent.peers.client import probe
from keepstep.client.connect import http_url
from keepstep.client.discovery import (
    call_agent,
    find_successor,
    peers_from_ledger,
    quorum_from_ledger,
    successor_from_ledger,
)
from keepstep.config.auth import Credentials
from keepstep.config.failover_state import FailoverState, build_failover_state
from keepstep.config.options import RunOptions
from keepstep.controller import resume
from keepstep.controller.failover import FailoverConfig
from keepstep.core.detection.heartbeats import PROBE_TIMEOUT_S
from keepstep.core.events import AgentDisconnected
from keepstep.core.failover.messages import ControllerMoved
from keepstep.errors import UsageError
from keepstep.ledger.store import LedgerEntry
from keepstep.wire.messages import JobSpec

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

ANNOUNCE_INTERVAL_S = 1.0
MAX_CONCURRENT_CALLS = 64
POLL_S = 5.0
RECONNECT_WAIT_S, RECONNECT_POLL_S = 2.0, 0.05


def failover_config(
    options: RunOptions, spec: JobSpec, entries: Sequence[LedgerEntry], port: int
) -> FailoverConfig | None:
    """Return the controller's failover configuration, or None if failover does not apply to this job."""
    if not options.workers_may_outlive or not options.takeover_s:
        return None
    quorum = quorum_from_ledger(entries)
    if options.failover_state is not None and options.failover_state.quorum.term > quorum.term:
        quorum = options.failover_state.quorum
    embedded_node = "" if options.node is None else options.node.name or ""
    kit = build_failover_state(
        spec,
        options.failover_settings,
        options.policy,
        embedded_node=embedded_node,
        port=port,
        topology=None if options.network is None else options.network.topology,
    )
    return FailoverConfig(quorum=quorum, kit=kit, after_s=options.takeover_s)


async def contact_absent_nodes(
    controller: Controller, entries: Sequence[LedgerEntry], url: str, options: RunOptions
) -> None:
    """Contact disconnected nodes periodically, until cancelled.

    After a failover, send them this controller's address. Also ask disconnected followers whether they follow
    a newer controller, and step down if so. `entries` is the ledger at the time of resumption.
    """
    replicator, job = controller.replicator, controller.spec.job
    quorum, peers = replicator.quorum, peers_from_ledger(entries)
    trust = Credentials(token=controller.token, tls=options.trust.tls)
    message = ControllerMoved(job=job, term=quorum.term, url=f"{url.replace('http', 'ws', 1)}/agent")
    async with asyncio.TaskGroup() as tasks:
        state = options.failover_state
        # A controller that was only restarted knows nothing recent about that node.
        if state is not None and state.embedded_node and not _has_led(entries, quorum.term):
            tasks.create_task(_report_previous_node(state, peers.get(state.embedded_node, ""), controller))
        for wait_s in chain(repeat(ANNOUNCE_INTERVAL_S, 10), repeat(POLL_S)):
            if options.failover_state is not None:
                absent = [peer for node, peer in peers.items() if node not in controller.nodes]
                await announce_controller(absent, message, trust)
            await asyncio.sleep(wait_s)
            known = {**peers, **replicator.addresses()}
            absent = [known.get(name, "") for name in quorum.followers if name not in controller.nodes]
            found = await find_successor(absent, job, quorum.term, trust)
            if found is not None:
                replicator.supersede(found.url)


def _has_led(entries: Sequence[LedgerEntry], term: int) -> bool:
    """Return whether the controller of this term has run before."""
    return any(
        entry.kind == "note" and '"about":"controller"' in entry.body and entry.value()["term"] == term
        for entry in entries
    )


async def _report_previous_node(failover_state: FailoverState, peer: str, controller: Controller) -> None:
    """Report the absence of the agent that shared the previous controller's process, and listened at `peer`.

    A closed port proves that this process has exited, and its ranks with it. A silent node may return.

    First wait briefly for other nodes to reconnect. Only they know the current step, which the ledger does
    not record, and no rank can be replaced without them.
    """
    known, until_s = controller.status(1)["published"], clock.running_s() + RECONNECT_WAIT_S
    while controller.status(1)["published"] <= known and clock.running_s() < until_s:
        await asyncio.sleep(RECONNECT_POLL_S)
    node = failover_state.embedded_node
    answer = await probe(peer, PROBE_TIMEOUT_S)
    if node in controller.nodes:
        return
    since_s = clock.running_s() - (time.monotonic() - failover_state.gone_since_s)
    if answer == "refused":
        controller.lose_agent(node, "its agent was gone with the earlier controller", since_s)
    else:
        reason = "its agent went silent with the earlier controller"
        controller.report(AgentDisconnected(node=node, reason=reason, first_evidence_s=since_s))


def check_not_superseded(resumed: resume.ResumedRun, options: RunOptions) -> None:
    """Close the ledger and raise UsageError if another node has already replaced this run's controller."""
    quorum = quorum_from_ledger(resumed.entries)
    if options.failover_state is not None and options.failover_state.quorum.term > quorum.term:
        return  # just elected
    trust = Credentials(token=resumed.token, tls=options.trust.tls)
    found = successor_from_ledger(resumed.entries, quorum, resumed.spec.job, trust)
    if found is not None:
        resumed.ledger.close()
        where = http_url(found.url)
        raise UsageError(
            f"job {resumed.spec.job} continues without this controller: another node has replaced it, at "
            f"{where}. To add this machine to the job: keepstep agent --join {where} --token-file FILE"
        )


async def announce_controller(peers: Sequence[str], message: ControllerMoved, trust: Credentials) -> None:
    """Send the controller's new address to these agents."""
    for at in range(0, len(peers), MAX_CONCURRENT_CALLS):
        await asyncio.gather(
            *(call_agent(peer, message, trust) for peer in peers[at : at + MAX_CONCURRENT_CALLS])
        )
