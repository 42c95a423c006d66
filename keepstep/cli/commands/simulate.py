"""The `keepstep simulate` command."""

from __future__ import annotations

from typing import Annotated

import typer


def simulate(
    trace: Annotated[str, typer.Argument(metavar="TRACE", help="Failure trace (CSV or JSON Lines), or 'llama3' for the bundled sample.")],
    gpus: Annotated[int, typer.Option(min=1, max=65_536, metavar="N", help="Number of GPUs in the job, with one rank each.")],
    spares: Annotated[int | None, typer.Option(min=0, max=65_536, metavar="N", help="Number of spare GPUs. [default: those of two nodes]", show_default=False)] = None,
    node_gpus: Annotated[int, typer.Option(min=1, max=1024, metavar="N", help="GPUs per node.")] = 8,
    replicas: Annotated[int, typer.Option(min=1, metavar="N", help="Number of ranks that hold the same state.")] = 2,
    repair: Annotated[str, typer.Option(metavar="TIME", help="Mean repair time of a failed machine, where the trace gives none.")] = "12h",
    recovery: Annotated[str, typer.Option(metavar="TIME", help="Time from reassigning the ranks to the first new step.")] = "5s",
    start: Annotated[str, typer.Option(metavar="TIME", help="Startup time of a new worker.")] = "2min",
    seed: Annotated[int, typer.Option(metavar="N", help="Random seed.")] = 1,
    verbose: Annotated[bool, typer.Option("--verbose", help="Print the controller's log.", show_default=False)] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print every failure and the rates as JSON.", show_default=False)] = False,
) -> None:  # fmt: skip
    """Simulate recovery from the failures in a trace.

    Replays the trace through the real controller in virtual time, and reports which failures would have
    been resolved and how. TIME is a duration such as 30s, 15min or 3h.
    """
    import json
    from pathlib import Path

    from keepstep.cli.simulate_view import json_body, show
    from keepstep.config.units import duration_s
    from keepstep.errors import UsageError
    from keepstep.sim.fleet import FleetConfig
    from keepstep.sim.replay import replay
    from keepstep.sim.trace import load

    failures = load(Path(trace))
    if replicas > gpus:
        raise UsageError(f"--replicas {replicas} exceeds the number of ranks ({gpus})")
    month = FleetConfig(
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
