"""The options of `keepstep cost` as typed, grouped by subject in the order of its help page."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from keepstep.cli.declaration import Option

MAX_GPUS = 10_000_000
MAX_SPARES = 100_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFlags:
    """The job's size and price."""

    gpus: Annotated[int, Option(min=1, max=MAX_GPUS, metavar="N", help="Number of GPUs in the job.")]
    gpu_hour: Annotated[float, Option(min=0.0, max=1e9, metavar="MONEY", help="Price of one GPU-hour.")] = 3.0
    node_gpus: Annotated[int, Option(min=1, max=MAX_GPUS, metavar="N", help="GPUs per node.")] = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureRateFlags:
    """How often the job fails. All but the last are alternatives, and each takes precedence over the ledger."""

    failures_per_1000_node_days: Annotated[
        float | None,
        Option(
            min=0.0,
            max=1e6,
            metavar="X",
            help="Failure rate, in job interruptions per 1,000 node-days. [default: 6.5]",
        ),
    ] = None
    failures_per_gpu_hour: Annotated[
        float | None, Option(min=0.0, max=1e6, metavar="X", help="Failure rate per GPU-hour.")
    ] = None
    mttf: Annotated[
        str | None, Option(metavar="TIME", help="Failure rate, given as the job's mean time to failure.")
    ] = None
    ledger: Annotated[
        str | None,
        Option(
            metavar="FILE",
            help="Take the failure rate, overhead, recovery time and redundancy from a job's ledger or run "
            "directory. Other options take precedence.",
        ),
    ] = None
    trace: Annotated[
        str | None,
        Option(
            metavar="FILE",
            help="Measure the failure rate from a failure trace, or from the bundled trace 'llama3'.",
        ),
    ] = None
    job_failures_per_day: Annotated[
        float,
        Option(
            min=0.0, max=1e6, metavar="X", help="Additional failures per day that do not depend on job size."
        ),
    ] = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartFlags:
    """The strategy of restarting from checkpoints on disk."""

    checkpoint_interval: Annotated[str, Option(metavar="TIME", help="Training time between checkpoints.")] = (
        "3h"
    )
    checkpoint_write: Annotated[
        str, Option(metavar="TIME", help="Time for which training pauses to write a checkpoint.")
    ] = "1min"
    detection: Annotated[str, Option(metavar="TIME", help="Time to detect a failure.")] = "0s"
    restart: Annotated[
        str,
        Option(
            metavar="TIME",
            help="Time from detection to the first step after a restart, including the wait for a machine.",
        ),
    ] = "15min"


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationFlags:
    """The strategy of live migration."""

    spares: Annotated[
        int | None,
        Option(
            min=0,
            max=MAX_SPARES,
            metavar="N",
            help="Number of spares for live migration. [default: the number with the lowest cost]",
        ),
    ] = None
    replace_unit: Annotated[
        str, Option(metavar="node|rank", help="Whether a spare is a whole node or a single rank.")
    ] = "node"
    lead_time: Annotated[
        str | None,
        Option(metavar="TIME", help="Time until a used spare is replaced. [default: that of --restart]"),
    ] = None
    resolved: Annotated[
        str, Option(metavar="SHARE", help="Share of failures that live migration resolves.")
    ] = "90%"
    crashes: Annotated[
        str, Option(metavar="SHARE", help="Share of failures after which a rank restarts on its own GPU.")
    ] = "18%"
    redundancy: Annotated[
        str | None,
        Option(
            metavar="mirror|local",
            help="Whether a rank's state has a copy on another node, or only on its own. [default: mirror]",
        ),
    ] = None
    host_losses: Annotated[
        str, Option(metavar="SHARE", help="Share of failures that lose a host, and with it local mirrors.")
    ] = "18%"
    recovery: Annotated[
        str | None,
        Option(
            metavar="TIME",
            help="Time for which training pauses during a live migration. "
            "[default: 3min of setup and a few steps, as in Keepstep's benchmarks]",
        ),
    ] = None
    step_overhead: Annotated[
        str | None,
        Option(
            metavar="SHARE",
            help="Time that live migration adds, relative to the step without it. "
            "[default: estimated for --step-time from two jobs with mirrors on a GPU]",
        ),
    ] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AlternativeFlags:
    """The strategies of in-memory checkpoints and of replica dropping."""

    memory_interval: Annotated[
        str, Option(metavar="TIME", help="Training time between in-memory checkpoints.")
    ] = "5min"
    memory_write: Annotated[
        str, Option(metavar="TIME", help="Time for which training pauses to write an in-memory checkpoint.")
    ] = "1s"
    replica_gpus: Annotated[
        int, Option(min=1, max=MAX_GPUS, metavar="N", help="GPUs per replica group, for replica dropping.")
    ] = 128
    replica_stall: Annotated[
        str, Option(metavar="TIME", help="Time for which the other groups pause when one is dropped.")
    ] = "10s"
    replica_overhead: Annotated[
        str, Option(metavar="SHARE", help="Step time overhead of replica dropping.")
    ] = "1%"


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadFlags:
    """The job without failures."""

    step_time: Annotated[
        str,
        Option(
            metavar="TIME",
            help="Duration of an optimizer step without Keepstep. Sets the defaults of --step-overhead and --recovery.",
        ),
    ] = "1s"
    job_length: Annotated[
        str | None,
        Option(
            metavar="TIME",
            help="Job duration without failures. Adds the expected duration with failures to the output.",
        ),
    ] = None
    mfu: Annotated[str, Option(metavar="SHARE", help="Model FLOPs utilization while training.")] = "40%"


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulationFlags:
    """The simulation that checks the formulas."""

    together: Annotated[
        str, Option(metavar="SHARE", help="Simulation: share of failures that consume four spares at once.")
    ] = "0%"
    offenders: Annotated[
        str, Option(metavar="SHARE", help="Simulation: share of repaired machines that soon fail again.")
    ] = "0%"
    lead_spread: Annotated[
        float, Option(min=0.0, max=3.0, metavar="SIGMA", help="Simulation: log-normal spread of --lead-time.")
    ] = 0.0
    failures: Annotated[
        int, Option(min=100, max=1_000_000, metavar="N", help="Simulation: number of failures.")
    ] = 10_000
    seed: Annotated[int, Option(metavar="N", help="Simulation: random seed.")] = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputFlags:
    """Where the results go."""

    json_file: Annotated[
        str | None,
        Option("--json", metavar="FILE|-", help="Write the results as JSON to a file, or to stdout with -."),
    ] = None
    html: Annotated[str | None, Option(metavar="FILE", help="Write a self-contained HTML report.")] = None
    png: Annotated[str | None, Option(metavar="FILE", help="Write the chart as a PNG image.")] = None
