"""The `keepstep cost` command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from keepstep.cli import trace_options
from keepstep.cli.declaration import Option, command

if TYPE_CHECKING:
    from keepstep.tools.cost.analysis import CostAnalysis

MAX_OVERHEAD = 10.0  # steps that take eleven times as long
MAX_GPUS = 10_000_000
MAX_SPARES = 100_000


@command(context_settings={"max_content_width": 110})
def cost(
    gpus: Annotated[int, Option(min=1, max=MAX_GPUS, metavar="N", help="Number of GPUs in the job.")],
    gpu_hour: Annotated[float, Option(min=0.0, max=1e9, metavar="MONEY", help="Price of one GPU-hour.")] = 3.0,
    node_gpus: Annotated[int, Option(min=1, max=MAX_GPUS, metavar="N", help="GPUs per node.")] = 8,
    failures_per_1000_node_days: Annotated[float | None, Option("--failures-per-1000-node-days", min=0.0, max=1e6, metavar="X", help="Failure rate, in job interruptions per 1,000 node-days. [default: 6.5]")] = None,
    failures_per_gpu_hour: Annotated[float | None, Option("--failures-per-gpu-hour", min=0.0, max=1e6, metavar="X", help="Failure rate per GPU-hour.")] = None,
    mttf: Annotated[str | None, Option(metavar="TIME", help="Failure rate, given as the job's mean time to failure.")] = None,
    ledger: Annotated[str | None, Option(metavar="FILE", help="Measure the failure rate from a job's ledger or run directory.")] = None,
    trace: Annotated[str | None, Option(metavar="FILE", help="Measure the failure rate from a failure trace, or from the bundled trace 'llama3'.")] = None,
    job_failures_per_day: Annotated[float, Option(min=0.0, max=1e6, metavar="X", help="Additional failures per day that do not depend on job size.")] = 0.0,
    checkpoint_interval: Annotated[str, Option(metavar="TIME", help="Training time between checkpoints.")] = "3h",
    checkpoint_write: Annotated[str, Option(metavar="TIME", help="Time for which training pauses to write a checkpoint.")] = "1min",
    detection: Annotated[str, Option(metavar="TIME", help="Time to detect a failure.")] = "0s",
    restart: Annotated[str, Option(metavar="TIME", help="Time from detection to the first step after a restart.")] = "15min",
    spares: Annotated[int | None, Option(min=0, max=MAX_SPARES, metavar="N", help="Number of spares for live migration. [default: the number with the lowest cost]")] = None,
    replace_unit: Annotated[str, Option(metavar="node|rank", help="Whether a spare is a whole node or a single rank.")] = "node",
    lead_time: Annotated[str, Option(metavar="TIME", help="Time until a failed machine returns as a spare.")] = "24h",
    resolved: Annotated[str, Option(metavar="SHARE", help="Share of failures that live migration resolves.")] = "90%",
    recovery: Annotated[str, Option(metavar="TIME", help="Time for which training pauses during a live migration.")] = "30s",
    step_overhead: Annotated[str, Option(metavar="SHARE", help="Step time overhead of live migration.")] = "0.5%",
    memory_interval: Annotated[str, Option(metavar="TIME", help="Training time between in-memory checkpoints.")] = "5min",
    memory_write: Annotated[str, Option(metavar="TIME", help="Time for which training pauses to write an in-memory checkpoint.")] = "1s",
    replica_gpus: Annotated[int, Option(min=1, max=MAX_GPUS, metavar="N", help="GPUs per replica group, for replica dropping.")] = 128,
    replica_stall: Annotated[str, Option(metavar="TIME", help="Time for which the other groups pause when one is dropped.")] = "10s",
    replica_overhead: Annotated[str, Option(metavar="SHARE", help="Step time overhead of replica dropping.")] = "1%",
    job_length: Annotated[str | None, Option(metavar="TIME", help="Job duration without failures. Adds the expected duration with failures to the output.")] = None,
    mfu: Annotated[str, Option(metavar="SHARE", help="Model FLOPs utilization while training.")] = "40%",
    together: Annotated[str, Option(metavar="SHARE", help="Simulation: share of failures that consume four spares at once.")] = "0%",
    offenders: Annotated[str, Option(metavar="SHARE", help="Simulation: share of repaired machines that soon fail again.")] = "0%",
    lead_spread: Annotated[float, Option(min=0.0, max=3.0, metavar="SIGMA", help="Simulation: log-normal spread of --lead-time.")] = 0.0,
    failures: Annotated[int, Option(min=100, max=1_000_000, metavar="N", help="Simulation: number of failures.")] = 10_000,
    seed: Annotated[int, Option(metavar="N", help="Simulation: random seed.")] = 1,
    json_file: Annotated[str | None, Option("--json", metavar="FILE|-", help="Write the results as JSON to a file, or to stdout with -.")] = None,
    html: Annotated[str | None, Option(metavar="FILE", help="Write a self-contained HTML report.")] = None,
    png: Annotated[str | None, Option(metavar="FILE", help="Write the chart as a PNG image.")] = None,
    column: trace_options.Column = None,
    where: trace_options.Where = None,
    kind: trace_options.Kind = None,
    date_order: trace_options.DateOrder = None,
    time_unit: trace_options.TimeUnit = None,
    repair_unit: trace_options.RepairUnit = None,
    decimal_mark: trace_options.DecimalMark = None,
    trace_gpus: trace_options.Gpus = None,
    trace_duration: trace_options.Duration = None,
) -> None:  # fmt: skip
    """Estimate the annual cost of failures by recovery strategy.

    Compares checkpointing at several intervals, in-memory checkpoints, replica dropping and live migration.
    Give at most one of --failures-per-1000-node-days, --failures-per-gpu-hour, --mttf, --ledger and
    --trace. TIME is a duration such as 30s, 15min or 3h, and SHARE is a percentage such as 90%.
    """
    from dataclasses import replace

    from keepstep.errors import UsageError
    from keepstep.inputs.quantities import percentage
    from keepstep.tools.cost.analysis import analyse, best_spares
    from keepstep.tools.cost.failure_rates import failure_rate
    from keepstep.tools.cost.inputs import FailureRate, Inputs
    from keepstep.tools.cost.simulation import Deviations

    if replace_unit not in ("node", "rank"):
        raise UsageError(f"--replace-unit must be node or rank, not {replace_unit!r}")

    def time_h(option: str, text: str) -> float:
        return trace_options.bounded_duration_s(text, option) / 3600

    def share(text: str, option: str, most: float = 1.0) -> float:
        return percentage(text, option, most=most, bare="fraction")

    options = trace_options.parse(
        column=column,
        where=where,
        kind=kind,
        date_order=date_order,
        time_unit=time_unit,
        repair_unit=repair_unit,
        decimal_mark=decimal_mark,
        gpus=trace_gpus,
        duration=trace_duration,
        node_gpus=node_gpus,
    )
    given = {
        "--failures-per-1000-node-days": failures_per_1000_node_days,
        "--failures-per-gpu-hour": failures_per_gpu_hour,
        "--mttf": mttf,
        "--ledger": ledger,
        "--trace": trace,
    }
    rate = failure_rate(given, gpus, options)
    unit = node_gpus if replace_unit == "node" else 1
    try:
        inputs = Inputs(
            gpus=gpus,
            gpu_hour=gpu_hour,
            mttf_h=FailureRate(per_node_day=rate.per_node_day, per_job_day=job_failures_per_day).mttf_h(
                gpus / node_gpus
            ),
            node_gpus=node_gpus,
            interval_h=time_h("--checkpoint-interval", checkpoint_interval),
            write_h=time_h("--checkpoint-write", checkpoint_write),
            detect_h=time_h("--detection", detection),
            restart_h=time_h("--restart", restart),
            lead_time_h=time_h("--lead-time", lead_time),
            spares=spares or 0,
            spare_gpus=unit,
            resolved=share(resolved, "--resolved"),
            recovery_h=time_h("--recovery", recovery),
            overhead=share(step_overhead, "--step-overhead", MAX_OVERHEAD),
            memory_interval_h=time_h("--memory-interval", memory_interval),
            memory_write_h=time_h("--memory-write", memory_write),
            group_gpus=replica_gpus,
            drop_h=time_h("--replica-stall", replica_stall),
            drop_overhead=share(replica_overhead, "--replica-overhead", MAX_OVERHEAD),
            job_h=time_h("--job-length", job_length) if job_length is not None else None,
            mfu=share(mfu, "--mfu"),
        )
        deviations = Deviations(
            together=share(together, "--together"),
            offenders=share(offenders, "--offenders"),
            lead_spread=lead_spread,
        )
    except ValueError as error:
        raise UsageError(str(error)) from None
    if spares is None:
        inputs = replace(inputs, spares=best_spares(inputs, unit).count)
    analysis = analyse(inputs, failures=failures, seed=seed, deviations=deviations)
    _write(replace(analysis, assumptions=rate.assumptions, trace=rate.trace), json_file, html, png)


def _write(analysis: CostAnalysis, json_file: str | None, html: str | None, png: str | None) -> None:
    import json

    from keepstep.cli.output import echo_json
    from keepstep.tools.cost.analysis import body
    from keepstep.tools.cost.view import show, write_file

    if json_file is not None:
        if json_file == "-":
            echo_json(body(analysis))
        else:
            write_file(json_file, (json.dumps(body(analysis), indent=2) + "\n").encode())
    if html is not None or png is not None:
        from keepstep.errors import KeepstepError
        from keepstep.tools.cost.chart import png as draw
        from keepstep.tools.cost.page import page

        try:
            picture = draw(analysis)
        except ImportError:
            raise KeepstepError("charts require matplotlib: pip install matplotlib") from None
        if png is not None:
            write_file(png, picture)
        if html is not None:
            write_file(html, page(analysis, picture).encode())
    if json_file != "-":
        show(analysis)
