"""`keepstep simulate`: a failure trace played through the shipped controller, in virtual time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

if TYPE_CHECKING:
    from keepstep.sim.fleet import Month
    from keepstep.sim.replay import Replayed

SHOWN = 10  # failures that were not resolved, told one by one


def simulate(
    trace: Annotated[str, typer.Argument(metavar="TRACE", help="A failure trace (CSV or JSON lines), or 'llama3': the sample.")],
    gpus: Annotated[int, typer.Option(min=1, max=65_536, metavar="N", help="Ranks of the job, one a GPU.")],
    spares: Annotated[int | None, typer.Option(min=0, max=65_536, metavar="N", help="Spare GPUs [two nodes].", show_default=False)] = None,
    node_gpus: Annotated[int, typer.Option(min=1, max=1024, metavar="N", help="GPUs of a node.")] = 8,
    replicas: Annotated[int, typer.Option(min=1, metavar="N", help="Ranks that hold the same state.")] = 2,
    repair: Annotated[str, typer.Option(metavar="TIME", help="Until a failed machine is back, on average, where the trace does not say.")] = "12h",
    recovery: Annotated[str, typer.Option(metavar="TIME", help="From a new map of ranks to the first new step.")] = "5s",
    start: Annotated[str, typer.Option(metavar="TIME", help="Until a new worker is ready.")] = "2min",
    seed: Annotated[int, typer.Option(metavar="N", help="The same seed gives the same story.")] = 1,
    verbose: Annotated[bool, typer.Option("--verbose", help="Print what the controller says.", show_default=False)] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print every failure and the rates as JSON.", show_default=False)] = False,
) -> None:  # fmt: skip
    """Say which failures of a trace would have been resolved, and how."""
    import json
    from pathlib import Path

    from keepstep.config.units import duration_s
    from keepstep.errors import UsageError
    from keepstep.sim.fleet import Month
    from keepstep.sim.replay import replay
    from keepstep.sim.trace import load

    failures = load(Path(trace))
    if replicas > gpus:
        raise UsageError(f"--replicas {replicas}: {gpus} ranks cannot hold so many copies")
    month = Month(
        ranks=gpus,
        spares=2 * node_gpus if spares is None else spares,
        slots=node_gpus,
        replicas=replicas,
        repair_s=max(1.0, duration_s(repair, "--repair")),
        recovery_s=max(0.001, duration_s(recovery, "--recovery")),
        start_s=max(0.001, duration_s(start, "--start")),
        seed=seed,
    )
    found = replay(
        month, failures, (lambda text: typer.echo(text, err=True)) if verbose else lambda text: None
    )
    if as_json:
        typer.echo(json.dumps(_body(month, found), indent=2))
    else:
        _show(month, found)


def _body(month: Month, played: Replayed) -> dict[str, Any]:
    from dataclasses import asdict

    from keepstep.sim.replay import rates

    every, supported = rates(played.failures)
    return {
        "gpus": month.ranks,
        "spares": month.spares,
        "rate_of_all": every.share,
        "rate_of_supported": supported.share,
        "guarantee": played.guarantee.body(),
        "failures": [
            {
                **asdict(one.failure),
                "how": one.how,
                "resolved": one.kept,
                "stalled_s": one.stalled_s,
                "reason": one.reason,
            }
            for one in played.failures
        ],
    }


def _show(month: Month, played: Replayed) -> None:
    from collections import Counter

    from rich.console import Console
    from rich.table import Table

    from keepstep.sim.replay import SAYS, rates
    from keepstep.tools.guarantee.view import percent

    console, found = Console(), played.failures
    hows = [how for how in SAYS if any(one.how == how for one in found)]
    table = Table(box=None, padding=(0, 2, 0, 0))
    table.add_column("cause")
    for name in ("failures", *(SAYS[how] for how in hows)):
        table.add_column(name, justify="right")
    for cause, count in Counter(one.failure.cause for one in found).most_common():
        each = Counter(one.how for one in found if one.failure.cause == cause)
        table.add_row(cause, str(count), *(str(each[how] or "") for how in hows))
    console.print(f"{month.ranks:,} ranks, {month.spares} spares, {month.replicas} copies of each state")
    console.print(table)
    every, supported = rates(found)
    for rate, of in ((every, "failures"), (supported, "failures that are not the script's own bugs")):
        if rate.share is not None:
            console.print(
                f"{rate.resolved} of {rate.failures} {of} cost no committed step: {percent(rate.share)}",
                soft_wrap=True,
            )
    told = played.guarantee.body()
    console.print(
        f"`keepstep guarantee report` would count {told['resolved']} of {told['failures']} incidents as resolved, and "
        f"{told['resolved_supported']} of {told['supported_failures']} supported ones: {percent(told['rate_of_supported'])}",
        soft_wrap=True,
    )
    lost = [one for one in found if not one.kept and one.how not in ("down", "nothing")]
    for one in lost[:SHOWN]:
        console.print(
            f"after {one.failure.time_h:.1f} h, {one.failure.cause}: {SAYS[one.how]} ({one.reason})",
            markup=False,
        )
    if len(lost) > SHOWN:
        console.print(f"and {len(lost) - SHOWN} more (--json names them all)")
    console.print(
        "Decided by the shipped controller. Taken for granted: how long recoveries and repairs take (the options), that a recovery "
        "that was decided works, and that silent corruption is noticed. A real cluster will hardly do better."
    )
