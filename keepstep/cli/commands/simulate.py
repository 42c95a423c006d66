"""`keepstep simulate`: a failure trace played through the shipped controller, in virtual time."""

from __future__ import annotations

from typing import Annotated

import typer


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

    from keepstep.cli.simulate_view import json_body, show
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
        typer.echo(json.dumps(json_body(month, found), indent=2))
    else:
        show(month, found)
