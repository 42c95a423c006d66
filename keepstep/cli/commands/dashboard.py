"""The `keepstep dashboard` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from keepstep.cli.declaration import Argument, Option, command
from keepstep.cli.job_options import Join, TokenFile, find_job
from keepstep.cli.output import echo, warn


@command()
def dashboard(
    run_dir: Annotated[str | None, Argument(metavar="[RUN_DIR]", help="Run directory of the job. [default: the newest in keepstep-runs]")] = None,
    run: Annotated[str | None, Option("--run", metavar="DIR", help="Same as RUN_DIR.")] = None,
    join: Join = None,
    token_file: TokenFile = None,
    bind: Annotated[str, Option("--bind", metavar="[HOST:]PORT", help="Address to listen on. Port 0 is any free port.")] = "127.0.0.1:0",
    reports: Annotated[list[Path] | None, Option("--reports", metavar="DIR", help="Also read the step reports in this run directory of another node. Can be repeated.")] = None,
    no_browser: Annotated[bool, Option("--no-browser", help="Only print the URL.")] = False,
) -> None:  # fmt: skip
    """Open the live dashboard of a running or finished job.

    Serves a read-only URL until interrupted. Outside a terminal, prints a file that has the URL.
    """
    from keepstep.client.report_files import check_node_dirs
    from keepstep.config import parsers
    from keepstep.errors import UsageError
    from keepstep.inputs.messages import quoted

    try:
        endpoint = parsers.dashboard(bind)
    except ValueError:
        endpoint = "off"
    if endpoint == "off":
        raise UsageError(f"--bind must be PORT or HOST:PORT, not {quoted(bind)}")
    check_node_dirs(reports or ())
    job = find_job(run_dir, run, join, token_file)
    from keepstep.dashboard.standalone import serve

    serve(job, endpoint, reports or (), browser=not no_browser, show=echo, warn=warn)
