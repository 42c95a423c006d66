"""The result of `keepstep simulate`, as text or JSON."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from typing import Any

from keepstep.client.views.console import Console, Table
from keepstep.sim.fleet import FleetConfig
from keepstep.sim.replay import RESOLUTION_LABELS, ReplayResult, rates
from keepstep.tools.guarantee.view import percent

MAX_LISTED = 10  # maximum number of unresolved failures to list


def json_body(month: FleetConfig, result: ReplayResult) -> dict[str, Any]:
    every, supported = rates(result.failures)
    return {
        "gpus": month.ranks,
        "spares": month.spares,
        "rate_of_all": every.share,
        "rate_of_supported": supported.share,
        "guarantee": result.guarantee.body(),
        "failures": [
            {
                **asdict(one.failure),
                "how": one.how,
                "resolved": one.kept,
                "stalled_s": one.stalled_s,
                "reason": one.reason,
            }
            for one in result.failures
        ],
    }


def show(month: FleetConfig, result: ReplayResult) -> None:
    console, found = Console(), result.failures
    hows = [how for how in RESOLUTION_LABELS if any(one.how == how for one in found)]
    table = Table(box=None, padding=(0, 2, 0, 0))
    table.add_column("cause")
    for name in ("failures", *(RESOLUTION_LABELS[how] for how in hows)):
        table.add_column(name, justify="right")
    each = Counter((one.failure.cause, one.how) for one in found)
    for cause, count in Counter(one.failure.cause for one in found).most_common():
        table.add_row(cause, str(count), *(str(each[cause, how] or "") for how in hows))
    console.print(f"{month.ranks:,} ranks, {month.spares} spares, {month.replicas} copies of each state")
    console.print(table)
    every, supported = rates(found)
    for rate, of in ((every, "failures"), (supported, "failures other than bugs in the script")):
        if rate.share is not None:
            console.print(
                f"{rate.resolved} of {rate.failures} {of} lost no committed step: {percent(rate.share)}",
                soft_wrap=True,
            )
    totals = result.guarantee.body()
    console.print(
        f"`keepstep guarantee report` would count {totals['resolved']} of {totals['failures']} incidents as resolved, and "
        f"{totals['resolved_supported']} of {totals['supported_failures']} supported ones: {percent(totals['rate_of_supported'])}",
        soft_wrap=True,
    )
    lost = [one for one in found if not one.kept and one.how not in ("down", "nothing")]
    for one in lost[:MAX_LISTED]:
        console.print(
            f"after {one.failure.time_h:.1f} h, {one.failure.cause}: {RESOLUTION_LABELS[one.how]} ({one.reason})",
            soft_wrap=True,
        )
    if len(lost) > MAX_LISTED:
        console.print(f"and {len(lost) - MAX_LISTED} more (--json lists them all)")
    console.print(
        "The decisions come from the real controller. The simulation assumes the recovery and repair "
        "times given in the options, that every recovery succeeds, and that silent corruption is "
        "detected. A real cluster is unlikely to do better."
    )
