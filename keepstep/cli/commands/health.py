"""The `keepstep health` and `keepstep health report` commands."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from keepstep.cli.job_options import Join, Run, TokenFile, find_job, find_subcommand_job
from keepstep.cli.output import echo_json

app = typer.Typer(add_completion=False, rich_markup_mode=None, pretty_exceptions_enable=False)


@app.callback(invoke_without_command=True, subcommand_metavar="[COMMAND [ARGS]...]")
def health(
    ctx: typer.Context,
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
    node: Annotated[str | None, typer.Option("--node", metavar="NODE", help="Show only this node.", show_default=False)] = None,
    everything: Annotated[bool, typer.Option("--all", help="Show every reading, including informational ones and the state of each source.", show_default=False)] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.", show_default=False)] = False,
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


@app.command()
def report(
    ctx: typer.Context,
    kind: Annotated[str, typer.Option("--kind", metavar="NAME", help="Name of the check, of your choice.", show_default=False)],
    node: Annotated[str | None, typer.Option("--node", metavar="NODE", help="Node name, as shown by `keepstep health`.", show_default=False)] = None,
    gpu: Annotated[int | None, typer.Option("--gpu", min=0, metavar="N", help="GPU index. [default: the whole node]", show_default=False)] = None,
    severity: Annotated[str, typer.Option("--severity", metavar="LEVEL", help="Severity: info, warn or critical.")] = "warn",
    detail: Annotated[str, typer.Option("--detail", metavar="TEXT", help="One-line description.", show_default=False)] = "",
    value: Annotated[float | None, typer.Option("--value", metavar="X", help="Measured value.", show_default=False)] = None,
    limit: Annotated[float | None, typer.Option("--limit", metavar="X", help="Upper limit for --value.", show_default=False)] = None,
    code: Annotated[int | None, typer.Option("--code", metavar="N", help="Error code, such as an Xid.", show_default=False)] = None,
    directory: Annotated[Path | None, typer.Option("--dir", metavar="DIR", help="Write the report to this drop directory on the node instead of sending it to the controller.", show_default=False)] = None,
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
