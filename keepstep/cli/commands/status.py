"""`keepstep status`: one look at a job, or a look that stays."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any

import typer

from keepstep.cli.job_options import Join, TokenFile, asked_by, find_job

WATCH_INTERVAL_S = 0.5


def status(
    run_dir: Annotated[str | None, typer.Argument(metavar="[RUN_DIR]", help="A run directory.", show_default=False)] = None,
    run: Annotated[str | None, typer.Option("--run", metavar="DIR", help="The same [the newest under keepstep-runs].", show_default=False)] = None,
    join: Join = None,
    token_file: TokenFile = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.", show_default=False)] = False,
    watch: Annotated[bool, typer.Option("--watch", help="Look again until the job ends.", show_default=False)] = False,
) -> None:  # fmt: skip
    """Show ranks, step and newest incident of a job, running or ended."""
    from keepstep.client.job import status_of
    from keepstep.launcher.status_view import MAX_ROWS

    found = find_job(run_dir, run, join, token_file)
    asked = asked_by(run_dir or run, join, token_file)
    most = None if as_json else MAX_ROWS
    if watch:
        _watch(found, as_json, asked, most)
        return
    _print(status_of(found, most), as_json, asked)


def _watch(job: Any, as_json: bool, asked: str, most: int | None) -> None:
    """Look again until the job ends: drawn in place on a terminal, else printed whenever it has changed."""
    import sys

    if sys.stdout.isatty() and not as_json:
        from rich.live import Live

        with Live(auto_refresh=False) as live:
            for now in _looks(job, most):
                live.update(_picture(now, asked), refresh=True)
        return
    shown: Any = None
    for now in _looks(job, most):
        if now != shown:
            _print(now, as_json, asked, compact=True)
            shown = now


def _looks(job: Any, most: int | None) -> Iterator[dict[str, Any]]:
    """The job's state again and again, the last time when no controller answers any more."""
    import time

    from keepstep.client.job import NoAnswer, status_of

    seen = False
    while True:
        try:
            now = status_of(job, most)
        except NoAnswer as error:
            if not seen:
                raise
            typer.echo(f"keepstep: {error}: the job has ended, or its controller is away", err=True)
            return
        yield now
        if not now["live"]:
            return
        seen = True
        time.sleep(WATCH_INTERVAL_S)


def _print(status: dict[str, Any], as_json: bool, asked: str, *, compact: bool = False) -> None:
    import json

    if as_json:
        typer.echo(json.dumps(status, indent=None if compact else 2))
        return
    from rich.console import Console
    from rich.text import Text

    console = Console()
    for part in _parts(status, asked):
        # A command that is broken over two lines cannot be copied.
        console.print(part, soft_wrap=isinstance(part, Text))


def _picture(status: dict[str, Any], asked: str = "") -> Any:
    from rich.console import Group

    return Group(*_parts(status, asked))


def _parts(status: dict[str, Any], asked: str) -> list[Any]:
    """Tables and lines, top down: ranks, nodes, what stands beside them, the newest incident, the end.

    `asked`: the options that named the job, for the commands that are proposed.
    """
    from rich.text import Text

    from keepstep.launcher import status_view as live

    lines = live.standing_lines(status)
    if status["incident"] is not None:
        lines.append(live.incident_line(status["incident"], asked=asked))
    if status["exit_code"] is not None:
        lines.append(live.end_line(status))
    elif status["waiting_for"]:
        lines.append(live.waiting_line(status))
    elif status["state"] in ("lost", "unreachable"):
        lines.append(live.silence_line(status))
    nodes = live.node_table(status)
    loud = (live.protection_line(status), live.silence_line(status))
    texts = [Text(line, style="bold red" if line in loud else "") for line in lines]
    return [live.rank_table(status), *([nodes] if nodes is not None else []), *texts]
