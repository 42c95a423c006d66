"""The `keepstep health` and `keepstep health report` commands."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import click

from keepstep.cli.declaration import CliGroup, Option, command
from keepstep.cli.job_options import Join, Run, TokenFile, find_job, find_subcommand_job
from keepstep.cli.output import echo_json


@command(cls=CliGroup, invoke_without_command=True, subcommand_metavar="[COMMAND [ARGS]...]")
def health(
    ctx: click.Context,
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
    node: Annotated[str | None, Option("--node", metavar="NODE", help="Show only this node.")] = None,
    everything: Annotated[bool, Option("--all", help="Show every reading, including informational ones and the state of each source.")] = False,
    as_json: Annotated[bool, Option("--json", help="Print JSON.")] = False,
) -> None:  # fmt: skip
    """Show the latest health readings of every node and GPU."""
    ctx.obj = (run, join, token_file)
    if ctx.invoked_subcommand is not None:
        return

    from keepstep.client.job import controller_of, get_json
    from keepstep.errors import UsageError

    answer = get_json(controller_of(find_job(None, run, join, token_file)), "/api/health")
    if node is not None:
        if node not in answer["nodes"]:
            raise UsageError(
                f"there is no node {node}; known nodes: {', '.join(answer['nodes']) or 'none yet'}"
            )
        answer["nodes"] = {node: answer["nodes"][node]}
    if as_json:
        echo_json(answer)
        return
    from keepstep.client.views.console import Console
    from keepstep.client.views.health import health_table

    Console().print(health_table(answer, everything=everything))


@command(health)
def report(
    ctx: click.Context,
    kind: Annotated[str, Option("--kind", metavar="NAME", help="Name of the check, of your choice.")],
    node: Annotated[str | None, Option("--node", metavar="NODE", help="Node name, as shown by `keepstep health`.")] = None,
    gpu: Annotated[int | None, Option("--gpu", min=0, metavar="N", help="GPU index. [default: the whole node]")] = None,
    severity: Annotated[str, Option("--severity", metavar="LEVEL", help="Severity: info, warn or critical.")] = "warn",
    detail: Annotated[str, Option("--detail", metavar="TEXT", help="One-line description.")] = "",
    value: Annotated[float | None, Option("--value", metavar="X", help="Measured value.")] = None,
    limit: Annotated[float | None, Option("--limit", metavar="X", help="Upper limit for --value.")] = None,
    code: Annotated[int | None, Option("--code", metavar="N", help="Error code, such as an Xid.")] = None,
    directory: Annotated[Path | None, Option("--dir", metavar="DIR", help="Write the report to this drop directory on the node instead of sending it to the controller.")] = None,
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
) -> None:  # fmt: skip
    """Submit the result of your own health check.

    The result goes to the controller, or with --dir to the node's drop directory. The command does not wait
    for the health policy to act.
    """
    from keepstep.client.health_reports import drop_report
    from keepstep.client.job import request
    from keepstep.core.policy.health_report import parse_report, signal_to_request
    from keepstep.errors import UsageError

    if node is None and directory is None:
        raise UsageError("--node NODE is required (or --dir DIR, on the node itself)")
    if directory is not None and (join or ctx.obj[1]):
        raise UsageError("--dir and --join are mutually exclusive")
    fields: dict[str, Any] = {
        "node": node,
        "gpu": gpu,
        "kind": kind,
        "severity": severity,
        "detail": detail,
        "value": value,
        "limit": limit,
        "code": code,
    }
    body = {name: field for name, field in fields.items() if field not in (None, "")}
    try:
        signal = parse_report(body, node=node or "this-node")
    except ValueError as error:
        raise UsageError(str(error)) from None
    if directory is None:
        request(find_subcommand_job(ctx, run, join, token_file), "/api/signals", signal_to_request(signal))
    else:
        drop_report(directory, body)
