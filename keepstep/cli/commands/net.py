"""The `keepstep net` commands."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from keepstep.cli.job_options import TokenFile, find_job
from keepstep.cli.output import echo, echo_json

if TYPE_CHECKING:
    from keepstep.client.job import Job

app = typer.Typer(add_completion=False, rich_markup_mode=None, no_args_is_help=True)

_Run = Annotated[str | None, typer.Option("--run", metavar="DIR", help="Run directory of the job or of `keepstep monitor`. [default: the newest in keepstep-runs]", show_default=False)]  # fmt: skip
_Join = Annotated[str | None, typer.Option("--join", metavar="URL", help="Address of the job's controller or of the collecting monitor. Use it instead of a run directory, from any machine.", show_default=False)]  # fmt: skip
_Json = Annotated[bool, typer.Option("--json", help="Print JSON.", show_default=False)]


@app.callback()
def _net(ctx: typer.Context, run: _Run = None, join: _Join = None, token_file: TokenFile = None) -> None:
    """Show clock offsets, one-way delays and faulty links.

    Reads the fleet monitor of a job that was started with --net-monitor, or of `keepstep monitor`. After the
    end, it shows the last measurements.
    """
    ctx.obj = (run, join, token_file)


@app.command()
def clocks(
    ctx: typer.Context,
    everything: Annotated[bool, typer.Option("--all", help="List every host, also in a fleet of more than 64.", show_default=False)] = False,
    run: _Run = None,
    join: _Join = None,
    token_file: TokenFile = None,
    as_json: _Json = False,
) -> None:  # fmt: skip
    """Show each host's clock offset, drift and error bound."""
    from keepstep.client.network import network_document
    from keepstep.client.views.network.clocks import clocks_parts

    document = network_document(_find_monitor(ctx, run, join, token_file), "clocks")
    _print(document, as_json, lambda width: clocks_parts(document, everything=everything))


@app.command()
def matrix(
    ctx: typer.Context,
    measure: Annotated[Literal["p50", "p99", "queueing", "loss", "corruption"], typer.Option("--measure", metavar="NAME", help="What to draw: p50, p99, queueing, loss or corruption.")] = "p50",
    worst: Annotated[int, typer.Option("--worst", metavar="N", min=0, help="Number of pairs to list.")] = 10,
    network: Annotated[str | None, typer.Option("--network", metavar="NAME", help="Show only this rail or other network, such as ib3. [default: the worst of all]", show_default=False)] = None,
    run: _Run = None,
    join: _Join = None,
    token_file: TokenFile = None,
    as_json: _Json = False,
) -> None:  # fmt: skip
    """Draw a heat map of delay or loss between hosts.

    Also lists the worst pairs. The JSON has every measure of every probed pair.
    """
    from keepstep.client.network import network_document, select_network
    from keepstep.client.views.network.matrix import matrix_parts

    document = network_document(_find_monitor(ctx, run, join, token_file), "matrix")
    if network is not None:
        document = select_network(document, network)
    _print(document, as_json, lambda width: matrix_parts(document, measure, worst=worst, width=width))


@app.command()
def diagnose(
    ctx: typer.Context,
    svg: Annotated[str | None, typer.Option("--svg", metavar="FILE", help="Also draw the fabric, with the suspects marked, in this file.", show_default=False)] = None,
    run: _Run = None,
    join: _Join = None,
    token_file: TokenFile = None,
    as_json: _Json = False,
) -> None:  # fmt: skip
    """Name the links and switches that lose or delay packets.

    Shows each suspect's evidence, and the components that cannot be told apart from it.
    """
    from pathlib import Path

    from keepstep.client.network import coverage, network_document
    from keepstep.client.views.network.diagnosis import diagnosis_parts, diagnosis_svg
    from keepstep.errors import UsageError

    monitor = _find_monitor(ctx, run, join, token_file)
    document = network_document(monitor, "diagnosis")
    document["coverage"] = coverage(network_document(monitor, "matrix"))
    if svg is not None:
        try:
            Path(svg).write_text(diagnosis_svg(document), encoding="utf-8")
        except OSError as error:
            raise UsageError(f"cannot write {svg}: {error.strerror or error}") from None
    _print(document, as_json, lambda width: diagnosis_parts(document, width))
    if svg is not None:
        echo(f"Wrote {svg}", err=as_json)


def _find_monitor(ctx: typer.Context, run: str | None, join: str | None, token_file: str | None) -> Job:
    """Return the job or standalone monitor. The options may follow the subcommand, or precede it."""
    from keepstep.client.network import find_monitored_run

    run, join, token_file = run or ctx.obj[0], join or ctx.obj[1], token_file or ctx.obj[2]
    if join is None and token_file is None:
        return find_monitored_run(run)
    return find_job(None, run, join, token_file)


def _print(document: dict[str, Any], as_json: bool, parts: Callable[[int], Iterable[Any]]) -> None:
    """Print the document as JSON, or its state and then `parts(terminal width)`."""
    if as_json:
        echo_json(document)
        return
    from keepstep.client.views.console import Console, Text
    from keepstep.client.views.network.state import state_line, state_style

    console = Console()
    console.print(Text(document["run_dir"], "dim"), soft_wrap=True)
    console.print(Text(state_line(document), state_style(document)))
    for part in parts(console.width):
        console.print(part)
