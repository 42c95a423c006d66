"""The `keepstep simulate` command."""

from __future__ import annotations

from typing import Annotated

from keepstep.cli import trace_options
from keepstep.cli.declaration import Argument, Option, command

MAX_START_DAYS = 30  # the controller's timers run, and take time to simulate, while workers start
MAX_FAILURES = 50_000  # a replayed failure takes about 20 KB of memory


@command()
def simulate(
    trace: Annotated[str, Argument(metavar="TRACE", help="Failure trace (CSV, JSON Lines or JSON), or 'llama3' for the bundled sample.")],
    gpus: Annotated[int, Option(min=1, max=65_536, metavar="N", help="Number of GPUs in the job, with one rank each.")],
    spares: Annotated[int | None, Option(min=0, max=65_536, metavar="N", help="Number of spare GPUs. [default: those of two nodes]")] = None,
    node_gpus: Annotated[int, Option(min=1, max=1024, metavar="N", help="GPUs per node.")] = 8,
    replicas: Annotated[int, Option(min=1, metavar="N", help="Number of ranks that hold the same state.")] = 2,
    repair: Annotated[str, Option(metavar="TIME", help="Mean repair time of a failed machine, where the trace gives none.")] = "12h",
    recovery: Annotated[str, Option(metavar="TIME", help="Time from reassigning the ranks to the first new step.")] = "5s",
    start: Annotated[str, Option(metavar="TIME", help="Startup time of a new worker.")] = "2min",
    seed: Annotated[int, Option(metavar="N", help="Random seed.")] = 1,
    verbose: Annotated[bool, Option("--verbose", help="Print the controller's log.")] = False,
    as_json: Annotated[bool, Option("--json", help="Print every failure and the rates as JSON.")] = False,
    *,
    trace_flags: trace_options.TraceFlags,
) -> None:  # fmt: skip
    """Simulate recovery from the failures in a trace.

    Replays the trace through the real controller in virtual time, and reports which failures would have
    been resolved and how. TIME is a duration such as 30s, 15min or 3h.
    """
    from pathlib import Path

    from keepstep.cli.output import echo, echo_json
    from keepstep.cli.simulate_view import json_body, show
    from keepstep.client.views.progress_bar import progress_bar
    from keepstep.errors import UsageError
    from keepstep.sim.fleet import FleetConfig
    from keepstep.sim.replay import replay
    from keepstep.sim.traces.trace import read

    month = FleetConfig(
        ranks=gpus,
        spares=2 * node_gpus if spares is None else spares,
        slots=node_gpus,
        replicas=replicas,
        repair_s=max(1.0, trace_options.bounded_duration_s(repair, "--repair")),
        recovery_s=max(0.001, trace_options.bounded_duration_s(recovery, "--recovery")),
        start_s=max(0.001, trace_options.bounded_duration_s(start, "--start", MAX_START_DAYS)),
        seed=seed,
    )
    if replicas > gpus:
        raise UsageError(f"--replicas {replicas} exceeds the number of ranks ({gpus})")
    loaded = read(Path(trace), trace_flags.parse(node_gpus))
    failures = sorted([*loaded.failures, *loaded.simultaneous], key=lambda failure: failure.time_h)
    if len(failures) > MAX_FAILURES:
        raise UsageError(
            f"{trace} has {len(failures):,} failures, and the limit for a simulation is "
            f"{MAX_FAILURES:,}: select fewer with --where, or split the file"
        )
    if loaded.gpus is not None and loaded.gpus > gpus:
        loaded = loaded.assuming(f"Replayed every failure on {gpus:,} GPUs, with ranks modulo that number.")
    if not as_json:
        echo(*loaded.describe())
    log_line = (lambda text: echo(text, err=True)) if verbose else lambda text: None
    with progress_bar("Simulating", len(failures)) as advance:
        found = replay(month, failures, log_line, advance=advance)
    if as_json:
        echo_json({**json_body(month, found), "trace": loaded.body()})
    else:
        show(month, found)
