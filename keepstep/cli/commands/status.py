"""The `keepstep status` command."""

from __future__ import annotations

from typing import Annotated, Any

from keepstep.cli.declaration import Argument, Option, command
from keepstep.cli.job_options import Join, TokenFile, find_job, job_flags
from keepstep.cli.output import echo_json, warn


@command()
def status(
    run_dir: Annotated[str | None, Argument(metavar="[RUN_DIR]", help="Run directory of the job. [default: the newest in keepstep-runs]")] = None,
    run: Annotated[str | None, Option("--run", metavar="DIR", help="Same as RUN_DIR.")] = None,
    join: Join = None,
    token_file: TokenFile = None,
    as_json: Annotated[bool, Option("--json", help="Print JSON.")] = False,
    watch: Annotated[bool, Option("--watch", help="Refresh until the job ends.")] = False,
) -> None:  # fmt: skip
    """Show a job's ranks, current step and latest incident.

    Works for running and finished jobs.
    """
    from keepstep.client.job import status_of
    from keepstep.client.views.status import MAX_ROWS

    found = find_job(run_dir, run, join, token_file)
    flags = job_flags(run_dir or run, join, token_file)
    max_rows = None if as_json else MAX_ROWS
    if watch:
        _watch(found, as_json, flags, max_rows)
        return
    _print(status_of(found, max_rows), as_json, flags)


def _watch(job: Any, as_json: bool, flags: str, max_rows: int | None) -> None:
    """Poll until the job ends. Redraw in place on a terminal; otherwise print each change."""
    import sys

    from keepstep.client.job import watch_status
    from keepstep.client.views.status import status_group

    if sys.stdout.isatty() and not as_json:
        from rich.live import Live

        from keepstep.client.views.console import Console

        with Live(console=Console(), auto_refresh=False) as live:
            for now in watch_status(job, max_rows, warn):
                live.update(status_group(now, flags), refresh=True)
        return
    shown: Any = None
    for now in watch_status(job, max_rows, warn):
        if now != shown:
            _print(now, as_json, flags, compact=True)
            shown = now


def _print(status: dict[str, Any], as_json: bool, flags: str, *, compact: bool = False) -> None:

    if as_json:
        echo_json(status, indent=None if compact else 2)
        return
    from keepstep.client.views.console import Console, Text
    from keepstep.client.views.status import status_parts

    console = Console()
    for part in status_parts(status, flags):
        # Do not wrap text, so that suggested commands can be copied.
        console.print(part, soft_wrap=isinstance(part, Text))
