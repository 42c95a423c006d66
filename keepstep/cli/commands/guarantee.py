"""The `keepstep guarantee` commands."""

from __future__ import annotations

import math
import time
from pathlib import Path
from typing import Annotated

from keepstep.cli.declaration import Argument, CliGroup, Option, command
from keepstep.cli.output import echo, echo_document, echo_json

_Ledger = Annotated[
    Path,
    Argument(metavar="LEDGER", help="A ledger.sqlite file, or its run directory."),
]


def _text(name: str, help: str, metavar: str) -> Option:
    return Option(name, help=help, metavar=metavar)


@command(cls=CliGroup, no_args_is_help=False)
def guarantee() -> None:
    """Report the share of failures recovered without lost progress.

    The figures are computed from job ledgers, by the rules in docs/reference/guarantee.md. The
    target and the credit are terms that a provider and its customer configure; Keepstep promises neither.
    """


@command(guarantee)
def report(
    ledgers: Annotated[
        list[Path] | None,
        Argument(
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
    as_json: Annotated[bool, Option("--json", help="Print JSON.")] = False,
    as_html: Annotated[bool, Option("--html", help="Print a self-contained HTML page.")] = False,
    as_markdown: Annotated[bool, Option("--md", help="Print Markdown. This is the default format.")] = False,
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


@command(guarantee)
def verify(
    ledger: _Ledger,
    head: Annotated[
        list[str] | None,
        _text(
            "--head",
            "History checksum that the job printed, which the chain must contain. Can be repeated.",
            "HASH",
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


@command(guarantee)
def correct(
    ledger: _Ledger,
    number: Annotated[int, Argument(metavar="N", help="Incident number.", min=1)],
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
        Option("--not-resolved", help="Mark the incident as having lost progress."),
    ] = False,
) -> None:
    """Append a correction to the ledger of a finished job.

    A correction can lower the rate. It never raises it, removes a failure or moves one in time.
    """
    from keepstep.tools.guarantee.corrections import add_correction

    echo(add_correction(ledger, number, because=because, by=by, cause=cause, not_resolved=not_resolved))
