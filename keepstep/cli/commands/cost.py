"""The `keepstep cost` command."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.cli import cost_options
from keepstep.cli.declaration import command
from keepstep.cli.output import echo_json
from keepstep.cli.trace_options import TraceFlags, bounded_duration_s
from keepstep.errors import KeepstepError, UsageError
from keepstep.inputs.quantities import percentage

if TYPE_CHECKING:
    from keepstep.tools.cost.analysis import CostAnalysis
    from keepstep.tools.cost.inputs import Inputs

MAX_OVERHEAD = 10.0  # steps that take eleven times as long
STDOUT = "-"


@command(context_settings={"max_content_width": 110})
def cost(
    cluster: cost_options.ClusterFlags,
    rates: cost_options.FailureRateFlags,
    restarts: cost_options.RestartFlags,
    migration: cost_options.MigrationFlags,
    alternatives: cost_options.AlternativeFlags,
    workload: cost_options.WorkloadFlags,
    simulation: cost_options.SimulationFlags,
    output: cost_options.OutputFlags,
    trace_flags: TraceFlags,
) -> None:
    """Estimate the annual cost of failures by recovery strategy.

    Compares checkpointing at several intervals, in-memory checkpoints, replica dropping and live migration.
    Give at most one of --failures-per-1000-node-days, --failures-per-gpu-hour, --mttf and
    --trace. TIME is a duration such as 30s, 15min or 3h, and SHARE is a percentage such as 90%.
    """
    from keepstep.tools.cost.analysis import analyse, best_spares
    from keepstep.tools.cost.defaults import StepDefaults
    from keepstep.tools.cost.failure_rates import failure_rate
    from keepstep.tools.cost.inputs import FailureRate
    from keepstep.tools.cost.measured_job import read_job, with_measurements
    from keepstep.tools.cost.simulation import Deviations

    if migration.replace_unit not in ("node", "rank"):
        raise UsageError(f"--replace-unit must be node or rank, not {migration.replace_unit!r}")
    defaults = StepDefaults(bounded_duration_s(workload.step_time, "--step-time"))
    if not defaults.step_s:
        raise UsageError(f"--step-time must be above 0, not {workload.step_time}")
    rate_by_flag = {
        "--failures-per-1000-node-days": rates.failures_per_1000_node_days,
        "--failures-per-gpu-hour": rates.failures_per_gpu_hour,
        "--mttf": rates.mttf,
        "--trace": rates.trace,
    }
    job = None if rates.ledger is None else read_job(Path(rates.ledger))
    node_rate = failure_rate(rate_by_flag, cluster.gpus, trace_flags.parse(cluster.node_gpus), job)
    assumptions = node_rate.assumptions
    try:
        job_rate = FailureRate(per_node_day=node_rate.per_node_day, per_job_day=rates.job_failures_per_day)
        mttf_h = job_rate.mttf_h(cluster.gpus / cluster.node_gpus)
        inputs = _model_inputs(mttf_h, cluster, restarts, migration, alternatives, workload)
        explicit = _explicit_measurements(migration)
        inputs = replace(inputs, overhead=defaults.overhead, recovery_h=defaults.recovery_h)
        inputs = replace(inputs, **explicit)
        known = set(explicit)
        if job is not None:
            inputs, sources = with_measurements(inputs, job, explicit)
            assumptions += sources
            known |= job.measured_fields
        assumptions += defaults.explanations(known)
        deviations = Deviations(
            together=_share(simulation.together, "--together"),
            offenders=_share(simulation.offenders, "--offenders"),
            lead_spread=simulation.lead_spread,
        )
    except ValueError as error:
        raise UsageError(str(error)) from None
    if migration.spares is None:
        inputs = replace(inputs, spares=best_spares(inputs, inputs.spare_gpus).count)
    analysis = analyse(inputs, failures=simulation.failures, seed=simulation.seed, deviations=deviations)
    _write_results(replace(analysis, assumptions=assumptions, trace=node_rate.trace), output)


def _model_inputs(
    mttf_h: float,
    cluster: cost_options.ClusterFlags,
    restarts: cost_options.RestartFlags,
    migration: cost_options.MigrationFlags,
    alternatives: cost_options.AlternativeFlags,
    workload: cost_options.WorkloadFlags,
) -> Inputs:
    """Convert the options to the model's units. Raises UsageError, or ValueError if the model rejects a value."""
    from keepstep.tools.cost.inputs import Inputs

    # The scheduler replaces a used spare as soon as it gives any other strategy a machine.
    lead_time = restarts.restart if migration.lead_time is None else migration.lead_time
    return Inputs(
        gpus=cluster.gpus,
        gpu_hour=cluster.gpu_hour,
        mttf_h=mttf_h,
        node_gpus=cluster.node_gpus,
        interval_h=_hours(restarts.checkpoint_interval, "--checkpoint-interval"),
        write_h=_hours(restarts.checkpoint_write, "--checkpoint-write"),
        detect_h=_hours(restarts.detection, "--detection"),
        restart_h=_hours(restarts.restart, "--restart"),
        lead_time_h=_hours(lead_time, "--lead-time"),
        spares=migration.spares or 0,
        spare_gpus=cluster.node_gpus if migration.replace_unit == "node" else 1,
        resolved=_share(migration.resolved, "--resolved"),
        crashes=_share(migration.crashes, "--crashes"),
        host_losses=_share(migration.host_losses, "--host-losses"),
        memory_interval_h=_hours(alternatives.memory_interval, "--memory-interval"),
        memory_write_h=_hours(alternatives.memory_write, "--memory-write"),
        group_gpus=alternatives.replica_gpus,
        drop_h=_hours(alternatives.replica_stall, "--replica-stall"),
        drop_overhead=_share(alternatives.replica_overhead, "--replica-overhead", MAX_OVERHEAD),
        job_h=None if workload.job_length is None else _hours(workload.job_length, "--job-length"),
        mfu=_share(workload.mfu, "--mfu"),
    )


def _explicit_measurements(migration: cost_options.MigrationFlags) -> dict[str, Any]:
    """Return the fields of `Inputs` that a ledger could supply, but that the user has given."""
    fields: dict[str, Any] = {}
    if migration.recovery is not None:
        fields["recovery_h"] = _hours(migration.recovery, "--recovery")
    if migration.step_overhead is not None:
        fields["overhead"] = _share(migration.step_overhead, "--step-overhead", MAX_OVERHEAD)
    if migration.redundancy is not None:
        if migration.redundancy not in ("mirror", "local"):
            raise UsageError(f"--redundancy must be mirror or local, not {migration.redundancy!r}")
        fields["local_mirrors"] = migration.redundancy == "local"
    return fields


def _hours(text: str, option: str) -> float:
    return bounded_duration_s(text, option) / 3600


def _share(text: str, option: str, most: float = 1.0) -> float:
    return percentage(text, option, most=most, bare="fraction")


def _write_results(analysis: CostAnalysis, output: cost_options.OutputFlags) -> None:
    from keepstep.tools.cost.analysis import body
    from keepstep.tools.cost.view import show, write_file

    if output.json_file == STDOUT:
        echo_json(body(analysis))
    elif output.json_file is not None:
        write_file(output.json_file, (json.dumps(body(analysis), indent=2) + "\n").encode())
    if output.html is not None or output.png is not None:
        _write_chart(analysis, output)
    if output.json_file != STDOUT:
        show(analysis)


def _write_chart(analysis: CostAnalysis, output: cost_options.OutputFlags) -> None:
    from keepstep.tools.cost.chart import png
    from keepstep.tools.cost.page import page
    from keepstep.tools.cost.view import write_file

    try:
        picture = png(analysis)
    except ImportError:
        raise KeepstepError("charts require matplotlib: pip install matplotlib") from None
    if output.png is not None:
        write_file(output.png, picture)
    if output.html is not None:
        write_file(output.html, page(analysis, picture).encode())
