"""Derive a failure rate from the options, a job's ledger or a failure trace."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.errors import UsageError
from keepstep.inputs.quantities import duration_s
from keepstep.sim.traces.trace import Trace, read
from keepstep.sim.traces.trace_options import TraceOptions
from keepstep.tools.cost.inputs import DAY_H

if TYPE_CHECKING:
    from keepstep.tools.cost.measured_job import MeasuredJob

DEFAULT_PER_1000_NODE_DAYS = 6.5
# A ledger cannot tell a kill by hand from a failure, and one kill in a brief trial gives an enormous rate.
_IMPLAUSIBLE_RATE_FACTOR = 100


@dataclass(frozen=True, slots=True)
class SourcedRate:
    """Failures per node and day, with sentences on where the figure comes from."""

    per_node_day: float
    assumptions: tuple[str, ...] = ()
    trace: Trace | None = None


_DEFAULT_RATE = SourcedRate(
    DEFAULT_PER_1000_NODE_DAYS / 1000,
    (f"Assumed {DEFAULT_PER_1000_NODE_DAYS} failures per 1,000 node-days, the default rate.",),
)


def failure_rate(
    given: Mapping[str, Any], gpus: int, options: TraceOptions, job: MeasuredJob | None = None
) -> SourcedRate:
    """Return the rate from the one option in `given` that has a value, or else that of `job`.

    `options` has the GPUs per node.
    """
    values = {name: value for name, value in given.items() if value is not None}
    if len(values) > 1:
        raise UsageError(f"{' and '.join(values)} are mutually exclusive")
    if "--trace" not in values and options != TraceOptions(node_gpus=options.node_gpus):
        raise UsageError("the options that describe a trace require --trace FILE")
    if not values:
        return _DEFAULT_RATE if job is None else _of_ledger(job, options.node_gpus)
    [(name, value)] = values.items()
    if name == "--trace":
        return _of_trace(Path(value), gpus, options)
    if name == "--mttf":
        length_h = duration_s(value, name) / 3600
        if length_h <= 0:
            raise UsageError("--mttf must be above 0")
        return SourcedRate(DAY_H / length_h / (gpus / options.node_gpus))
    return SourcedRate(
        value * options.node_gpus * DAY_H if name == "--failures-per-gpu-hour" else value / 1000
    )


def _of_ledger(job: MeasuredJob, node_gpus: int) -> SourcedRate:
    plural = "" if job.failures == 1 else "s"
    summary = f"Ledger: {job.failures:,} failure{plural} on {job.gpus:,} GPUs in {job.span_h:,.4g} h."
    if not job.failures:
        return replace(_DEFAULT_RATE, assumptions=(summary, *_DEFAULT_RATE.assumptions))
    per_node_day = _rate(job.failures, job.span_h, job.gpus, job.path) * node_gpus * DAY_H
    factor = per_node_day / _DEFAULT_RATE.per_node_day
    if factor > _IMPLAUSIBLE_RATE_FACTOR:
        summary += (
            f" That is {factor:,.0f} times the default rate."
            " If you killed ranks by hand, give your real mean time to failure with --mttf."
        )
    return SourcedRate(per_node_day, (summary,))


def _of_trace(path: Path, gpus: int, options: TraceOptions) -> SourcedRate:
    """Return the rate of a trace. One without a size is taken to come from a job of `gpus`."""
    trace = read(path, options)
    size = trace.gpus or gpus
    if trace.gpus is None:
        note = (
            "The trace names no ranks or nodes. Assumed that it comes from a job of this size (--trace-gpus)."
        )
        trace = replace(trace.assuming(note), gpus=size)
    elif size != gpus:
        note = f"Scaled the trace's failure rate by {gpus / size:,.4g}, from {size:,} to {gpus:,} GPUs."
        trace = trace.assuming(note)
    if trace.duration_h <= 0:
        raise UsageError(f"{path} has {trace.summary()}: give its length with --trace-duration")
    per_gpu_h = _rate(len(trace.failures), trace.duration_h, size, path)
    return SourcedRate(per_gpu_h * options.node_gpus * DAY_H, tuple(trace.describe()), trace)


def _rate(count: int, span_h: float, ranks: int, path: Path) -> float:
    if not count or span_h <= 0 or ranks < 1:
        raise UsageError(f"{path} has {count} failures in {span_h:.3g} h: too little data for a failure rate")
    return count / span_h / ranks
