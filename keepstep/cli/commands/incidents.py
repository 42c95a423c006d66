"""The `keepstep incidents` commands."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any

import click

from keepstep.cli.declaration import Argument, CliGroup, Option, command
from keepstep.cli.job_options import Join, Run, TokenFile, find_job, find_subcommand_job
from keepstep.cli.output import echo, echo_document, echo_json

_Json = Annotated[bool, Option("--json", help="Print JSON.")]


@command(cls=CliGroup, invoke_without_command=True, subcommand_metavar="[COMMAND [ARGS]...]")
def incidents(
    ctx: click.Context,
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
    as_json: _Json = False,
    verify: Annotated[bool, Option("--verify", help="Also verify the ledger's hash chain.")] = False,
) -> None:
    """List a job's failures and migrations.

    Use `keepstep incidents show N` for the details of one incident.
    """
    ctx.obj = (run, join, token_file)
    if ctx.invoked_subcommand is not None:
        return
    from keepstep.client.job import RemoteJob, incidents_of_run
    from keepstep.errors import UsageError

    found = find_job(None, run, join, token_file)
    if verify:
        if isinstance(found, RemoteJob):
            raise UsageError(
                "--verify reads the ledger file: run it on the controller's run directory, without --join"
            )
        _verify(found)
    listed = incidents_of_run(found)
    if as_json:
        echo_json(listed)
        return
    from keepstep.client.views.incident import format_summary

    if not listed:
        echo(f"no incidents in {found}")
        return
    for incident in listed:
        echo(*format_summary(incident))


@command(incidents)
def show(
    ctx: click.Context,
    number: Annotated[int, Argument(metavar="N", help="Incident number.", min=1)],
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
    as_json: _Json = False,
    verbose: Annotated[
        bool, Option("--verbose", help="Also show how the recovery was planned and checked.")
    ] = False,
    trace: Annotated[
        Path | None,
        Option(
            "--trace",
            metavar="FILE",
            help="Write a timeline for Perfetto or chrome://tracing instead of printing the description.",
        ),
    ] = None,
) -> None:
    """Show the details of one incident.

    Prints what failed, what that cost, whether the recovery is exact, a timeline, which ranks waited for which, and where the
    diagnostics are stored.
    """
    from keepstep.client.clocks import with_corrected_times
    from keepstep.client.job import find_incident
    from keepstep.client.views.incident import format_incident
    from keepstep.config.variables import is_verbose

    found = find_subcommand_job(ctx, run, join, token_file)
    incident = with_corrected_times(find_incident(found, number), found)
    if trace is not None:
        from keepstep.tools.report.incident_trace import write_trace

        echo(write_trace(incident, trace), err=as_json)
        if not as_json:
            return
    if as_json:
        echo_json(incident)
    else:
        echo_document(format_incident(incident, is_verbose=verbose or is_verbose(os.environ)))


@command(incidents)
def bundle(
    ctx: click.Context,
    number: Annotated[int, Argument(metavar="N", help="Incident number.", min=1)],
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
    out: Annotated[
        Path | None,
        Option("--out", metavar="FILE", help="Archive to write. [default: incident-N.tar.gz]"),
    ] = None,
) -> None:
    """Collect an incident's diagnostics into a .tar.gz archive.

    The archive holds a summary and the diagnostics from every node.
    """
    from keepstep.client.bundle import make_bundle
    from keepstep.client.job import find_incident

    found = find_subcommand_job(ctx, run, join, token_file)
    echo(*make_bundle(found, find_incident(found, number), out or Path(f"incident-{number}.tar.gz")))


def _verify(run: Any) -> None:
    from keepstep.errors import KeepstepError
    from keepstep.ledger.store import LedgerReader

    with LedgerReader(run.ledger) as reader:
        result = reader.verify()
    if result.flaw is not None:
        raise KeepstepError(f"{run.ledger}: {result.flaw}")
    echo(f"{run.ledger}: {result.entries} entries, hash chain verified, head {result.head}", err=True)
