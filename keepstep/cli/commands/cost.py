"""`keepstep cost`: what failures cost a year, by strategy, from a few numbers about the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from keepstep.tools.cost.analysis import Analysis

COMMAND = {"context_settings": {"max_content_width": 110}}
MOST_OVERHEAD = 10.0  # steps that take eleven times as long


def cost(
    gpus: Annotated[int, typer.Option(min=1, metavar="N", help="GPUs of the job.")],
    gpu_hour: Annotated[float, typer.Option(min=0.0, metavar="MONEY", help="Price of a GPU for an hour.")] = 3.0,
    node_gpus: Annotated[int, typer.Option(min=1, metavar="N", help="GPUs of a node.")] = 8,
    failures_per_1000_node_days: Annotated[float | None, typer.Option("--failures-per-1000-node-days", metavar="X", help="Failures that interrupt the job [6.5].", show_default=False)] = None,
    failures_per_gpu_hour: Annotated[float | None, typer.Option("--failures-per-gpu-hour", metavar="X", help="The same, by GPU and hour.", show_default=False)] = None,
    mttf: Annotated[str | None, typer.Option(metavar="TIME", help="The same, as the job's mean time to failure.", show_default=False)] = None,
    ledger: Annotated[str | None, typer.Option(metavar="FILE", help="The same, as a job's ledger has it.", show_default=False)] = None,
    trace: Annotated[str | None, typer.Option(metavar="FILE", help="The same, from a failure trace, or 'llama3'.", show_default=False)] = None,
    job_failures_per_day: Annotated[float, typer.Option(min=0.0, metavar="X", help="Further failures a day that any job has, whatever its size.")] = 0.0,
    checkpoint_interval: Annotated[str, typer.Option(metavar="TIME", help="Training between two checkpoints.")] = "3h",
    checkpoint_write: Annotated[str, typer.Option(metavar="TIME", help="How long training stands for one.")] = "1min",
    detection: Annotated[str, typer.Option(metavar="TIME", help="From a failure to its discovery.")] = "0s",
    restart: Annotated[str, typer.Option(metavar="TIME", help="From there to the first new step.")] = "15min",
    spares: Annotated[int | None, typer.Option(min=0, metavar="N", help="Spares for live migration [what costs least].", show_default=False)] = None,
    replace_unit: Annotated[str, typer.Option(metavar="node|rank", help="What a spare is.")] = "node",
    lead_time: Annotated[str, typer.Option(metavar="TIME", help="Until a failed machine is a spare again.")] = "24h",
    resolved: Annotated[str, typer.Option(metavar="SHARE", help="Failures that live migration resolves.")] = "90%",
    recovery: Annotated[str, typer.Option(metavar="TIME", help="How long training stands for one of them.")] = "30s",
    step_overhead: Annotated[str, typer.Option(metavar="SHARE", help="What live migration adds to each step.")] = "0.5%",
    memory_interval: Annotated[str, typer.Option(metavar="TIME", help="Training between two in-memory checkpoints.")] = "5min",
    memory_write: Annotated[str, typer.Option(metavar="TIME", help="How long training stands for one.")] = "1s",
    replica_gpus: Annotated[int, typer.Option(min=1, metavar="N", help="GPUs of a replica group that is dropped.")] = 128,
    replica_stall: Annotated[str, typer.Option(metavar="TIME", help="How long the other groups stand then.")] = "10s",
    replica_overhead: Annotated[str, typer.Option(metavar="SHARE", help="What replica dropping adds to each step.")] = "1%",
    job_length: Annotated[str | None, typer.Option(metavar="TIME", help="The job's length without failures: says how long it will take.", show_default=False)] = None,
    mfu: Annotated[str, typer.Option(metavar="SHARE", help="Share of the peak at which the kernels run.")] = "40%",
    together: Annotated[str, typer.Option(metavar="SHARE", help="Simulated: failures that take four spares at once.")] = "0%",
    offenders: Annotated[str, typer.Option(metavar="SHARE", help="Simulated: repaired machines that soon fail again.")] = "0%",
    lead_spread: Annotated[float, typer.Option(min=0.0, max=3.0, metavar="SIGMA", help="Simulated: spread of the lead time (log-normal).")] = 0.0,
    failures: Annotated[int, typer.Option(min=100, max=1_000_000, metavar="N", help="Simulated: how many failures.")] = 10_000,
    seed: Annotated[int, typer.Option(metavar="N", help="Simulated: the same seed gives the same figures.")] = 1,
    json_file: Annotated[str | None, typer.Option("--json", metavar="FILE|-", help="Write the figures as JSON.", show_default=False)] = None,
    html: Annotated[str | None, typer.Option(metavar="FILE", help="Write one self-contained page.", show_default=False)] = None,
    png: Annotated[str | None, typer.Option(metavar="FILE", help="Write the chart.", show_default=False)] = None,
) -> None:  # fmt: skip
    """Say what failures cost a year: checkpoints at several intervals, in memory, replica dropping, live migration."""
    from dataclasses import replace

    from keepstep.config.units import duration_s, share
    from keepstep.errors import UsageError
    from keepstep.tools.cost.analysis import analyse, best_spares
    from keepstep.tools.cost.failure_rates import job_mttf_h
    from keepstep.tools.cost.inputs import Inputs
    from keepstep.tools.cost.simulation import World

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
            overhead=share(step_overhead, "--step-overhead", MOST_OVERHEAD),
            memory_interval_h=time_h("--memory-interval", memory_interval),
            memory_write_h=time_h("--memory-write", memory_write),
            group_gpus=replica_gpus,
            drop_h=time_h("--replica-stall", replica_stall),
            drop_overhead=share(replica_overhead, "--replica-overhead", MOST_OVERHEAD),
            job_h=time_h("--job-length", job_length) if job_length is not None else None,
            mfu=share(mfu, "--mfu"),
        )
        world = World(
            together=share(together, "--together"),
            offenders=share(offenders, "--offenders"),
            lead_spread=lead_spread,
        )
    except ValueError as error:
        raise UsageError(str(error)) from None
    if spares is None:
        inputs = replace(inputs, spares=best_spares(inputs, unit).count)
    analysis = analyse(inputs, failures=failures, seed=seed, world=world)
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
            raise KeepstepError("a chart needs matplotlib: pip install matplotlib") from None
        if png is not None:
            write_file(png, picture)
        if html is not None:
            write_file(html, page(analysis, picture).encode())
    if json_file != "-":
        show(analysis)
