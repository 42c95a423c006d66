"""A controller that takes another's place: the job out of what was inherited, and word to every node of where it is."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain, repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.agent.peers.client import CALL_FAILURES, call
from keepstep.client.job import page_of
from keepstep.config.auth import Trust
from keepstep.config.failover_state import Estate, kit_of, read_estate
from keepstep.config.options import RunOptions, choose, format_host
from keepstep.controller import resume
from keepstep.controller.api.server import bind
from keepstep.controller.failover import Succession, take_seats
from keepstep.core.failover.election import Council
from keepstep.core.failover.messages import ControllerMoved, LeaderQuery
from keepstep.errors import UsageError
from keepstep.ledger.rundir import NotForYou, RunDirectory
from keepstep.ledger.store import Entry, restore
from keepstep.wire.messages import JobSpec

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

CALL_TIMEOUT_S = 2.0
TELL_AGAIN_S = 1.0
MOST_AT_ONCE = 64
LOOK_S = 5.0
FIRST_WORD_S, LOOK_AGAIN_S = 2.0, 0.05


def go_on(folder: Path) -> int:
    """Be the job's controller from here on. Returns the job's exit code; raises UsageError."""
    from keepstep.launcher.head import launch

    estate, run_dir = read_estate(folder), RunDirectory(folder)
    if not run_dir.ledger.exists():  # else we were here before
        lines = estate.entries.read_text().splitlines()
        restore(run_dir.ledger, [Entry(*json.loads(line)) for line in lines])
        port = estate.port if _is_free(estate.advertise, estate.port) else 0
        resume.keep(run_dir, estate.spec, estate.advertise, port)
    return launch(_options(estate, folder), ())


def _is_free(host: str, port: int) -> bool:
    try:
        bind(host, port).close()
    except UsageError:
        return False
    return True


def _options(estate: Estate, folder: Path) -> RunOptions:
    policy = folder / "policy.toml"
    policy.write_text(estate.policy)
    given = {
        **estate.settings,
        "log_dir": str(folder),
        "token_file": str(folder / "token"),
        "job": estate.spec.job,
        "bind": f"{format_host(estate.advertise)}:0",
        "policy": str(policy),
        **{
            name: os.environ[f"KEEPSTEP_{name.upper()}"]
            for name in ("tls_cert", "tls_key", "tls_ca")
            if f"KEEPSTEP_{name.upper()}" in os.environ
        },
    }
    options = choose(
        given,
        script=estate.spec.script,
        args=estate.spec.args,
        launch=estate.spec.launch,
        both=False,
        environ={},
        directory=folder,
        controller_only=True,
    )
    return replace(options, estate=estate)


def succession_of(
    options: RunOptions, spec: JobSpec, entries: Sequence[Entry], port: int
) -> Succession | None:
    """Who could take this controller's place, as far as is known; None where nothing outlives it."""
    if not options.outlived or not options.takeover_s:
        return None
    council = council_in(entries)
    if options.estate is not None and options.estate.council.term > council.term:
        council = options.estate.council
    return Succession(council=council, kit=kit_of(options, spec, port), after_s=options.takeover_s)


def council_in(entries: Sequence[Entry]) -> Council:
    """The seats as a ledger has them."""
    council = Council()
    for entry in entries:
        if take_seats(council, entry):
            body = entry.value()
            council.seat, council.term = body["seat"], body["term"]
    return council


# ---- between the nodes --------------------------------------------------------------------------------


def peers_in(entries: Sequence[Entry]) -> dict[str, str]:
    """Node -> where its agent listens, as the ledger has it."""
    found = {}
    for entry in entries:
        if entry.kind == "note" and '"about":"node"' in entry.body:
            body = entry.value()
            found[str(body["node"])] = str(body["peer"])
    return found


async def keep_in_touch(
    controller: Controller, entries: Sequence[Entry], url: str, options: RunOptions
) -> None:
    """Until cancelled. Where this controller has taken another's place, nodes that are not here are told where it is. Deputies
    that are not here may follow a newer one: then ours ends. `entries`: the ledger as it was taken up."""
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
    """The node beside the earlier controller ended with it. How far training was the ledger does not say: nodes that come back do, and
    without them nobody could take a rank over."""
    known, until_s = controller.status(1)["published"], time.monotonic() + FIRST_WORD_S
    while controller.status(1)["published"] <= known and time.monotonic() < until_s:
        await asyncio.sleep(LOOK_AGAIN_S)
    reason = "its agent was gone with the earlier controller"
    controller.lose_agent(estate.beside, reason, estate.gone_since_s)


def refuse_superseded(taken: resume.TakenUp, options: RunOptions) -> None:
    """A run whose controller another node has replaced goes on there. Raises UsageError, and closes the ledger."""
    council = council_in(taken.entries)
    if options.estate is not None and options.estate.council.term > council.term:
        return  # just elected
    trust = Trust(token=taken.token, tls=options.trust.tls)
    found = _successor_in(taken.entries, council, taken.spec.job, trust)
    if found is not None:
        taken.ledger.close()
        where = page_of(found.url)
        raise UsageError(
            f"job {taken.spec.job} goes on without this controller: another node has taken its place, at {where}. "
            f"This machine can help: keepstep agent --join {where} --token-file FILE"
        )


def who_goes_on(run: RunDirectory, entries: Sequence[Entry]) -> dict[str, Any]:
    """For `status` of a controller that does not answer: its `heirs`, and where one of them `goes_on_at`, as they say."""
    council = council_in(entries)
    if len(council.deputies) < 2:
        return {}
    heirs = {"heirs": list(council.deputies), "goes_on_at": None}
    try:
        left = run.address(dead=True)
    except NotForYou:
        return heirs
    if left is None:
        return heirs
    found = _successor_in(entries, council, left.job, Trust(token=left.token, tls=left.tls))
    return heirs if found is None else {**heirs, "goes_on_at": page_of(found.url)}


def _successor_in(
    entries: Sequence[Entry], council: Council, job: str, trust: Trust
) -> ControllerMoved | None:
    """The newer controller that the deputies of a ledger know of, asked where that says they listen."""
    peers = peers_in(entries)
    asked = [peers.get(name, "") for name in council.deputies]
    return asyncio.run(find_successor(asked, job, council.term, trust))


async def tell_nodes(peers: Sequence[str], news: ControllerMoved, trust: Trust) -> None:
    """Tell these agents where the controller is now."""
    for at in range(0, len(peers), MOST_AT_ONCE):
        await asyncio.gather(*(_call(peer, news, trust) for peer in peers[at : at + MOST_AT_ONCE]))


async def find_successor(peers: Sequence[str], job: str, term: int, trust: Trust) -> ControllerMoved | None:
    """The controller that has taken our place, if one of our deputies knows of it."""
    answers = await asyncio.gather(*(_call(peer, LeaderQuery(job=job), trust) for peer in peers))
    known = [one for one in answers if isinstance(one, ControllerMoved) and one.url and one.term > term]
    return max(known, key=lambda one: one.term, default=None)


async def _call(peer: str, message: object, trust: Trust) -> object:
    if not peer or trust.token is None:
        return None
    tls = None if trust.tls is None else trust.tls.client()
    with contextlib.suppress(*CALL_FAILURES):
        answer: object = await call(
            peer, message, token=trust.token, node="", timeout_s=CALL_TIMEOUT_S, tls=tls
        )
        return answer
    return None
