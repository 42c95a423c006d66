"""The `keepstep net` commands."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Annotated, Any, Literal

import click

from keepstep.cli.declaration import CliGroup, Option, command
from keepstep.cli.job_options import TokenFile, find_job
from keepstep.cli.output import echo, echo_json

if TYPE_CHECKING:
    from keepstep.client.job import Job


_Run = Annotated[str | None, Option("--run", metavar="DIR", help="Run directory of the job or of `keepstep monitor`. [default: the newest in keepstep-runs]")]  # fmt: skip
_Join = Annotated[str | None, Option("--join", metavar="URL", help="Address of the job's controller or of the collecting monitor. Use it instead of a run directory, from any machine.")]  # fmt: skip
_Json = Annotated[bool, Option("--json", help="Print JSON.")]


@command(cls=CliGroup)
def net(ctx: click.Context, run: _Run = None, join: _Join = None, token_file: TokenFile = None) -> None:
    """Show clock offsets, one-way delays and faulty links.

    Reads the fleet monitor of a job that was started with --net-monitor, or of `keepstep monitor`. After the
    end, it shows the last measurements.
    """
    ctx.obj = (run, join, token_file)


@command(net)
def clocks(
    ctx: click.Context,
    everything: Annotated[bool, Option("--all", help="List every host, also in a fleet of more than 64.")] = False,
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


@command(net)
def matrix(
    ctx: click.Context,
    measure: Annotated[Literal["p50", "p99", "queueing", "loss", "corruption"], Option("--measure", metavar="NAME", help="What to draw: p50, p99, queueing, loss or corruption.")] = "p50",
    worst: Annotated[int, Option("--worst", metavar="N", min=0, help="Number of pairs to list.")] = 10,
    network: Annotated[str | None, Option("--network", metavar="NAME", help="Show only this rail or other network, such as ib3. [default: the worst of all]")] = None,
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


@command(net)
def diagnose(
    ctx: click.Context,
    svg: Annotated[str | None, Option("--svg", metavar="FILE", help="Also draw the fabric, with the suspects marked, in this file.")] = None,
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


def _find_monitor(ctx: click.Context, run: str | None, join: str | None, token_file: str | None) -> Job:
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
