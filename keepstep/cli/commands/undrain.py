"""The `keepstep undrain` command."""

from __future__ import annotations

from typing import Annotated

from keepstep.cli.declaration import Argument, command
from keepstep.cli.job_options import Join, Run, TokenFile, find_job
from keepstep.cli.output import echo


@command()
def undrain(
    node: Annotated[str, Argument(metavar="NODE", help="Node to return to service.")],
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
) -> None:  # fmt: skip
    """Return a drained node to service."""
    from keepstep.client.job import request

    request(find_job(None, run, join, token_file), "/api/undrains", {"node": node})
    echo(f"{node} is back in service")
