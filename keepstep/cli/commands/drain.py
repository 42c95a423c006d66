"""`keepstep drain NODE`: all its ranks go elsewhere, live, and nothing new starts there."""

from __future__ import annotations

import getpass
from typing import Annotated

import typer

from keepstep.cli.job_options import Join, Run, TokenFile, asked_by, find_job


def drain(
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node to empty.")],
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="Why, for the ledger.")] = "asked for by hand",
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
    wait: Annotated[float, typer.Option("--wait", min=0.0, metavar="SECONDS", help="Follow the moves for so long; 0: only ask.")] = 600.0,
) -> None:  # fmt: skip
    """Move every rank of a node away while training goes on, and start nothing new there."""
    from keepstep.cli.progress import follow_moves, players_of
    from keepstep.client.job import request

    found = find_job(None, run, join, token_file)
    before = players_of(found, node)
    request(found, "/api/drains", {"node": node, "reason": reason, "by": getpass.getuser()})
    if wait and before:
        raise typer.Exit(follow_moves(found, before, wait, asked_by(run, join, token_file)))
    typer.echo(f"{node} is drained: {'its ranks move away' if before else 'no rank is played there'}")
