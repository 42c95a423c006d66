"""Performance budgets for the benchmark figures.

A full run exits non-zero if a figure is over budget or missing. Quick runs are short and noisy, so they only
print a warning.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass

import psutil

QUICK_S = 50.0  # time limit of a quick run
FINISH_RATIO = 1.10  # maximum run time with faults, relative to plain DDP without
FASTER = {"torchft": 4, "torchrun": 20}  # minimum recovery speed-up


@dataclass(frozen=True, slots=True)
class Budget:
    """Upper and lower limits for one figure. If `of` names another figure, they are multiples of it.

    With `benchmark`, they apply only to that benchmark's figure of this name.
    """

    figure: str
    maximum: float = math.inf
    minimum: float = -math.inf
    of: str = ""
    benchmark: str = ""

    def violation(self, figures: Mapping[str, float]) -> str:
        """Describe the violation, or return "" if there is none or a figure was not measured."""
        value, unit = figures.get(self.figure), figures.get(self.of) if self.of else 1.0
        if value is None or unit is None or self.minimum * unit <= value <= self.maximum * unit:
            return ""
        word, limit = ("most", self.maximum) if value > self.maximum * unit else ("least", self.minimum)
        other = f" × {self.of} ({unit:.4g})" if self.of else ""
        return f"{self.figure} {value:.4g}, at {word} {limit:.4g}{other}"


BUDGETS = (
    # recovery.py
    Budget("ddp3_hot_kill_s", maximum=0.25),
    Budget("hsdp4_hot_kill_s", maximum=0.40),
    Budget("ddp3_warm_kill_s", maximum=1.5),
    Budget("ddp3_stop_s", maximum=2.0),
    Budget("node_loss_max_s", maximum=2.0),
    Budget("node_cut_max_s", maximum=2.0),
    Budget("node_cut_from_max_s", maximum=2.0),
    Budget("node_cut_to_max_s", maximum=2.0),
    Budget("identical_runs", minimum=1.0, of="runs"),
    Budget("committed_steps_lost", maximum=0.0),
    Budget("recomputed_max", maximum=1.0),
    # overhead.py
    Budget("ratio_16m", maximum=1.02),
    # replica_check.py
    Budget("check_share_0p8m", maximum=0.005),
    Budget("check_share_16m", maximum=0.005),
    # transparent.py
    Budget("step_ratio", maximum=1.05, benchmark="transparent"),
    Budget("snapshot_ms", maximum=10.0),
    Budget("snapshot_10x_ms", maximum=1.5, of="snapshot_ms"),
    Budget("recovery_speedup", minimum=3.0),
    Budget("late_recovery_s", maximum=1.5, of="early_recovery_s"),
    # sharded.py
    Budget("step_ratio", maximum=1.10, benchmark="sharded"),
    Budget("mirror_memory_ratio", minimum=1.0, maximum=3.0),
    # transfer.py
    Budget("fraction_of_tcp", minimum=0.6),
    Budget("extra_memory_fraction", maximum=0.1),
    # cuda_path.py
    Budget("host_waits_per_step", maximum=0.0),
    Budget("host_copies_per_step", maximum=2.0),
    Budget("transfer_host_mb", maximum=256.0),
    Budget("leaked_bytes_per_step", maximum=0.0),
    Budget("blocking_collectives", maximum=0.0),
    Budget("kernel_ratio", maximum=1.10),
    # control.py
    Budget("decision_p99_s", maximum=0.25),
    Budget("cpu_share", maximum=0.5),
    Budget("core_decision_s", maximum=0.010),
    Budget("month_wall_s", maximum=300.0),
    Budget("month_memory_gb", maximum=4.0),
    # scaling.py
    Budget("simulate_ratio", maximum=12.0),
    Budget("report_ratio", maximum=12.0),
    # clocks.py
    Budget("idle_p99_ns", maximum=1000.0),
    Budget("tcp_p99_ns", maximum=1000.0),
    Budget("tcp_ntp_p99_ns", minimum=5.0, of="tcp_p99_ns"),
    Budget("prober_cpu_share", maximum=0.05),
    # localise.py
    Budget("precision_100k", minimum=0.97),
    Budget("recall_100k", minimum=0.9),
    Budget("false_alarm_rate", maximum=0.01),
    Budget("solve_1024_s", maximum=2.0),
    *(
        Budget(f"{fault}_named", minimum=0.95, of="fabric_trials")
        for fault in ("lossy_link", "congested_link", "bad_switch")
    ),
    # dashboard.py
    Budget("incident_shown_max_s", maximum=2.0),
    # peers.py
    Budget("failed_runs", maximum=0.0),
    Budget("finish_ratio_keepstep", maximum=FINISH_RATIO),
    *(Budget("keepstep_s", maximum=1 / factor, of=f"{system}_s") for system, factor in FASTER.items()),
)

# Figures that a full run of each benchmark must produce.
REQUIRED_FIGURES = {
    "recovery": (
        *("ddp3_hot_kill_s", "hsdp4_hot_kill_s", "ddp3_warm_kill_s", "ddp3_stop_s", "node_loss_s"),
        *("runs", "identical_runs", "committed_steps_lost", "recomputed_max"),
    ),
    "overhead": ("ratio_0p8m", "ratio_16m"),
    "replica_check": ("check_share_0p8m", "check_share_16m"),
    "transparent": ("step_ratio", "snapshot_ms", "snapshot_10x_ms", "recovery_speedup", "late_recovery_s"),
    "sharded": (
        *("runs", "identical_runs", "committed_steps_lost"),
        *("step_ratio", "async_save_ratio", "mirror_memory_ratio"),
    ),
    "transfer": ("fraction_of_tcp", "extra_memory_fraction"),
    "cuda_path": (
        "host_waits_per_step",
        "host_copies_per_step",
        "transfer_host_mb",
        "leaked_bytes_per_step",
        "blocking_collectives",
        "kernel_ratio",
    ),
    "control": ("decision_p99_s", "cpu_share", "core_decision_s", "month_wall_s", "month_memory_gb"),
    "scaling": ("simulate_ratio", "report_ratio"),
    "clocks": ("idle_p99_ns", "tcp_p99_ns", "tcp_ntp_p99_ns", "prober_cpu_share", "sim256_p99_ns"),
    "localise": ("precision_100k", "recall_100k", "false_alarm_rate", "solve_1024_s", "fabric_trials"),
    "dashboard": ("incident_shown_max_s", "timeline_shown_max_s", "dashboard_kills"),
    "peers": tuple(
        key
        for system in ("keepstep", "keepstep_transparent", "torchrun", "torchft", "torchft_shrinking", "nvrx")
        for key in (f"{system}_s", f"finish_ratio_{system}")
    ),
}


def enforce(figures: Mapping[str, float], *, quick: bool, benchmark: str = "") -> None:
    """Check `figures` against the budgets, and raise SystemExit on a violation.

    A quick run only prints the violations, and a warning if it took too long.

    `benchmark` selects the required figures. Pass "" if only part of a benchmark ran.
    """
    required = () if quick else REQUIRED_FIGURES.get(benchmark, ())
    budgets = [budget for budget in BUDGETS if budget.benchmark in ("", benchmark)]
    found = {
        "over budget": "; ".join(text for budget in budgets if (text := budget.violation(figures))),
        "not measured": ", ".join(name for name in required if name not in figures),
    }
    message = "; ".join(f"{what}: {which}" for what, which in found.items() if which)
    if message and not quick:
        raise SystemExit(message)
    if message:
        print(f"{message} (not enforced in a quick run)")
    took_s = time.time() - psutil.Process().create_time()
    if quick and took_s > QUICK_S:
        print(f"too slow for a quick run: {took_s:.0f} s, at most {QUICK_S:.0f}")
