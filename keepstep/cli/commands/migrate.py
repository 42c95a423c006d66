"""`keepstep migrate`: one rank goes to another worker, live; the command follows until it is there."""

from __future__ import annotations

import getpass
from typing import Annotated

import typer

from keepstep.cli.job_options import Join, Run, TokenFile, asked_by, find_job


def migrate(
    rank: Annotated[int, typer.Option("--rank", min=0, metavar="R", help="The rank to move.", show_default=False)],
    to: Annotated[str, typer.Option("--to", metavar="NODE", help="The node to move it to [the best spare anywhere].", show_default=False)] = "",
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="Why, for the ledger.")] = "asked for by hand",
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
    wait: Annotated[float, typer.Option("--wait", min=0.0, metavar="SECONDS", help="Follow the move for so long; 0: only ask.")] = 600.0,
) -> None:  # fmt: skip
    """Move a rank to a spare while training goes on: nothing is computed again."""
    from keepstep.cli.progress import follow_moves, players_of
    from keepstep.client.job import request

    found = find_job(None, run, join, token_file)
    asked = asked_by(run, join, token_file)
    before = players_of(found).get(rank)
    request(found, "/api/moves", {"rank": rank, "to": to, "reason": reason, "by": getpass.getuser()})
    if wait:
        raise typer.Exit(follow_moves(found, {rank: before}, wait, asked))
    typer.echo(f"rank {rank} is to move: see `keepstep status{asked}`")
