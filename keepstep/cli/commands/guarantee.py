"""The `keepstep guarantee` commands."""

from __future__ import annotations

import math
import time
from pathlib import Path
from typing import Annotated

import typer

from keepstep.cli.output import echo, echo_document, echo_json

app = typer.Typer(add_completion=False, rich_markup_mode=None, pretty_exceptions_enable=False)

_Ledger = Annotated[
    Path,
    typer.Argument(metavar="LEDGER", help="A ledger.sqlite file, or its run directory.", show_default=False),
]


def _text(name: str, help: str, metavar: str) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(name, help=help, metavar=metavar, show_default=False)
    return option


@app.callback()
def guarantee() -> None:
    """Report the share of failures recovered without lost progress.

    The figures are computed from job ledgers, by the rules in docs/reference/guarantee.md. The
    target and the credit are terms that a provider and its customer configure; Keepstep promises neither.
    """


@app.command()
def report(
    ledgers: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[LEDGER]...",
            help="Ledgers, run directories, or directories that contain them. [default: keepstep-runs]",
        ),
    ] = None,
    since: Annotated[
        str | None, _text("--from", "Count only failures from this date or time on (UTC).", "DATE")
    ] = None,
    until: Annotated[
        str | None, _text("--to", "Count only failures before this date or time (UTC).", "DATE")
    ] = None,
    start: Annotated[
        str | None,
        _text("--contract-start", "First day of the contract. [default: the day of the first job]", "DATE"),
    ] = None,
    target: Annotated[
        str,
        _text(
            "--target",
            "Share of supported failures that the provider agreed to resolve. [default: 90%, an example]",
            "PERCENT",
        ),
    ] = "90%",
    credit: Annotated[
        str,
        _text(
            "--credit",
            "Credit that the provider agreed to give for a contract year that misses the target. "
            "[default: 25%, an example]",
            "PERCENT",
        ),
    ] = "25%",
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.", show_default=False)] = False,
    as_html: Annotated[
        bool, typer.Option("--html", help="Print a self-contained HTML page.", show_default=False)
    ] = False,
    as_markdown: Annotated[
        bool, typer.Option("--md", help="Print Markdown. This is the default format.", show_default=False)
    ] = False,
) -> None:
    """List failures and the share that lost no progress.

    Each failure is shown with the evidence for its classification. Set --target, --credit and
    --contract-start to the terms that the provider and its customer agreed on.
    """
    from keepstep.client.ledgers import find, parse_date, read_all, size_bytes
    from keepstep.client.views.progress_bar import progress_bar
    from keepstep.core.accounting.guarantee import Terms
    from keepstep.core.accounting.guarantee import report as count
    from keepstep.errors import UsageError
    from keepstep.inputs.quantities import percentage
    from keepstep.tools.guarantee.view import as_page, as_text

    if as_json + as_html + as_markdown > 1:
        raise UsageError("--json, --html and --md are mutually exclusive")
    now_s = time.time()
    from_s = 0.0 if since is None else parse_date(since, "--from")
    # Without --to, a failure that a fast clock has dated in the future must count too.
    to_s = math.inf if until is None else parse_date(until, "--to")
    if from_s >= (now_s if until is None else to_s):
        raise UsageError(f"--from {since} is not before --to {until or 'now'}")
    first = None if start is None else parse_date(start, "--contract-start")
    readings: list[str] = []
    terms = Terms(
        target=percentage(target, "--target", bare="percent", readings=readings),
        credit=percentage(credit, "--credit", bare="percent", readings=readings),
        start_s=first,
    )
    paths = find(ledgers or [Path("keepstep-runs")])
    with progress_bar("Bytes of ledgers read", sum(map(size_bytes, paths))) as advance:
        summaries, histories = read_all(paths, now_s, advance)
    found = {**count(histories, terms, from_s, to_s, now_s), "ledgers": summaries, "warnings": readings}
    if as_json:
        echo_json(found)
    else:
        echo_document(as_page(found) if as_html else as_text(found))


@app.command()
def verify(
    ledger: _Ledger,
    head: Annotated[
        list[str] | None,
        _text(
            "--head", "Ledger head printed earlier, which the chain must contain. Can be repeated.", "HASH"
        ),
    ] = None,
    public_key: Annotated[
        Path | None,
        _text("--public-key", "Ed25519 public key (PEM) with which to verify the signed heads.", "FILE"),
    ] = None,
) -> None:
    """Verify a ledger's hash chain.

    Reports the first entry that was altered, removed or moved.
    """
    from keepstep.client.ledgers import verify_and_summarize

    echo(*verify_and_summarize(ledger, head or (), public_key))


@app.command()
def correct(
    ledger: _Ledger,
    number: Annotated[int, typer.Argument(metavar="N", help="Incident number.", min=1)],
    because: Annotated[str, _text("--because", "One-line justification for the correction.", "TEXT")],
    by: Annotated[str, _text("--by", "Name of the person who makes the correction.", "NAME")],
    cause: Annotated[
        str | None,
        _text(
            "--cause", "Corrected cause, such as hardware, network, host or 'software of the user'.", "CAUSE"
        ),
    ] = None,
    not_resolved: Annotated[
        bool,
        typer.Option("--not-resolved", help="Mark the incident as having lost progress.", show_default=False),
    ] = False,
) -> None:
    """Append a correction to the ledger of a finished job.

    A correction can lower the rate. It never raises it, removes a failure or moves one in time.
    """
    from keepstep.tools.guarantee.corrections import add_correction

    echo(add_correction(ledger, number, because=because, by=by, cause=cause, not_resolved=not_resolved))
