"""The `keepstep cost` command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from keepstep.tools.cost.analysis import Analysis

COMMAND = {"context_settings": {"max_content_width": 110}}
MAX_OVERHEAD = 10.0  # steps that take eleven times as long


def cost(
    gpus: Annotated[int, typer.Option(min=1, metavar="N", help="Number of GPUs in the job.")],
    gpu_hour: Annotated[float, typer.Option(min=0.0, metavar="MONEY", help="Price of one GPU-hour.")] = 3.0,
    node_gpus: Annotated[int, typer.Option(min=1, metavar="N", help="GPUs per node.")] = 8,
    failures_per_1000_node_days: Annotated[float | None, typer.Option("--failures-per-1000-node-days", metavar="X", help="Failure rate, in job interruptions per 1,000 node-days. [default: 6.5]", show_default=False)] = None,
    failures_per_gpu_hour: Annotated[float | None, typer.Option("--failures-per-gpu-hour", metavar="X", help="Failure rate per GPU-hour.", show_default=False)] = None,
    mttf: Annotated[str | None, typer.Option(metavar="TIME", help="Failure rate, given as the job's mean time to failure.", show_default=False)] = None,
    ledger: Annotated[str | None, typer.Option(metavar="FILE", help="Measure the failure rate from a job's ledger or run directory.", show_default=False)] = None,
    trace: Annotated[str | None, typer.Option(metavar="FILE", help="Measure the failure rate from a failure trace, or from the bundled trace 'llama3'.", show_default=False)] = None,
    job_failures_per_day: Annotated[float, typer.Option(min=0.0, metavar="X", help="Additional failures per day that do not depend on job size.")] = 0.0,
    checkpoint_interval: Annotated[str, typer.Option(metavar="TIME", help="Training time between checkpoints.")] = "3h",
    checkpoint_write: Annotated[str, typer.Option(metavar="TIME", help="Time for which training pauses to write a checkpoint.")] = "1min",
    detection: Annotated[str, typer.Option(metavar="TIME", help="Time to detect a failure.")] = "0s",
    restart: Annotated[str, typer.Option(metavar="TIME", help="Time from detection to the first step after a restart.")] = "15min",
    spares: Annotated[int | None, typer.Option(min=0, metavar="N", help="Number of spares for live migration. [default: the number with the lowest cost]", show_default=False)] = None,
    replace_unit: Annotated[str, typer.Option(metavar="node|rank", help="Whether a spare is a whole node or a single rank.")] = "node",
    lead_time: Annotated[str, typer.Option(metavar="TIME", help="Time until a failed machine returns as a spare.")] = "24h",
    resolved: Annotated[str, typer.Option(metavar="SHARE", help="Share of failures that live migration resolves.")] = "90%",
    recovery: Annotated[str, typer.Option(metavar="TIME", help="Time for which training pauses during a live migration.")] = "30s",
    step_overhead: Annotated[str, typer.Option(metavar="SHARE", help="Step time overhead of live migration.")] = "0.5%",
    memory_interval: Annotated[str, typer.Option(metavar="TIME", help="Training time between in-memory checkpoints.")] = "5min",
    memory_write: Annotated[str, typer.Option(metavar="TIME", help="Time for which training pauses to write an in-memory checkpoint.")] = "1s",
    replica_gpus: Annotated[int, typer.Option(min=1, metavar="N", help="GPUs per replica group, for replica dropping.")] = 128,
    replica_stall: Annotated[str, typer.Option(metavar="TIME", help="Time for which the other groups pause when one is dropped.")] = "10s",
    replica_overhead: Annotated[str, typer.Option(metavar="SHARE", help="Step time overhead of replica dropping.")] = "1%",
    job_length: Annotated[str | None, typer.Option(metavar="TIME", help="Job duration without failures. Adds the expected duration with failures to the output.", show_default=False)] = None,
    mfu: Annotated[str, typer.Option(metavar="SHARE", help="Model FLOPs utilization while training.")] = "40%",
    together: Annotated[str, typer.Option(metavar="SHARE", help="Simulation: share of failures that consume four spares at once.")] = "0%",
    offenders: Annotated[str, typer.Option(metavar="SHARE", help="Simulation: share of repaired machines that soon fail again.")] = "0%",
    lead_spread: Annotated[float, typer.Option(min=0.0, max=3.0, metavar="SIGMA", help="Simulation: log-normal spread of --lead-time.")] = 0.0,
    failures: Annotated[int, typer.Option(min=100, max=1_000_000, metavar="N", help="Simulation: number of failures.")] = 10_000,
    seed: Annotated[int, typer.Option(metavar="N", help="Simulation: random seed.")] = 1,
    json_file: Annotated[str | None, typer.Option("--json", metavar="FILE|-", help="Write the results as JSON to a file, or to stdout with -.", show_default=False)] = None,
    html: Annotated[str | None, typer.Option(metavar="FILE", help="Write a self-contained HTML report.", show_default=False)] = None,
    png: Annotated[str | None, typer.Option(metavar="FILE", help="Write the chart as a PNG image.", show_default=False)] = None,
) -> None:  # fmt: skip
    """Estimate the annual cost of failures by recovery strategy.

    Compares checkpointing at several intervals, in-memory checkpoints, replica dropping and live migration.
    Give at most one of --failures-per-1000-node-days, --failures-per-gpu-hour, --mttf, --ledger and
    --trace. TIME is a duration such as 30s, 15min or 3h, and SHARE is a percentage such as 90%.
    """
    from dataclasses import replace

    from keepstep.config.units import duration_s, share
    from keepstep.errors import UsageError
    from keepstep.tools.cost.analysis import analyse, best_spares
    from keepstep.tools.cost.failure_rates import job_mttf_h
    from keepstep.tools.cost.inputs import Inputs
    from keepstep.tools.cost.simulation import Deviations

    if replace_unit not in ("node", "rank"):
        raise UsageError(f"--replace-unit must be node or rank, not {replace_unit!r}")

    def time_h(option: str, text: str) -> float:
        return duration_s(text, option) / 3600

    given = {
        "--failures-per-1000-node-days": failures_per_1000_node_days,
        "--failures-per-gpu-hour": failures_per_gpu_hour,
        "--mttf": mttf,
        "--ledger": ledger,
        "--trace": trace,
    }
    unit = node_gpus if replace_unit == "node" else 1
    try:
        inputs = Inputs(
            gpus=gpus,
            gpu_hour=gpu_hour,
            mttf_h=job_mttf_h(given, gpus, node_gpus, job_failures_per_day),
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
    _write(analysis, json_file, html, png)


def _write(analysis: Analysis, json_file: str | None, html: str | None, png: str | None) -> None:
    import json

    from keepstep.tools.cost.analysis import body
    from keepstep.tools.cost.view import show, write_file

    if json_file is not None:
        text = json.dumps(body(analysis), indent=2) + "\n"
        if json_file == "-":
            typer.echo(text, nl=False)
        else:
            write_file(json_file, text.encode())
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
