"""Targets for the benchmark figures, and the check for regressions.

A full run fails if a figure is incorrect, missing or clearly worse than the one in published.json, which
fill_readme.py writes. A missed target is only printed. Quick runs are short and noisy, so they never fail.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from dataclasses import KW_ONLY, dataclass
from pathlib import Path

import psutil

PUBLISHED = Path(__file__).with_name("published.json")  # benchmark -> Budget.name -> value
QUICK_S = 50.0  # time limit of a quick run
LONGER_QUICK_S = {"step_cost": 150.0}  # it starts ten jobs
FINISH_RATIO = 1.10  # maximum run time with faults, relative to plain DDP without
FASTER = {"torchft": 4, "torchrun": 20}  # minimum recovery speed-up


@dataclass(frozen=True, slots=True)
class Budget:
    """The target for one figure, and how far the figure may fall behind its published value.

    Attributes:
        label: Description in the table of missed targets.
        form: Format string for the target and the result.
        at_least: Whether the target is a minimum rather than a maximum.
        of: Another figure, by which this one is divided first.
        tolerance: The factor by which a result may be worse than the published one. The default is for
            times, which vary with the machine. Counts and ratios to a baseline of the same run vary less.
    """

    figure: str
    target: float
    label: str = ""
    form: str = "{:,g}"
    _: KW_ONLY
    at_least: bool = False
    of: str = ""
    tolerance: float = 2.0

    @property
    def name(self) -> str:
        return f"{self.figure} / {self.of}" if self.of else self.figure

    def value(self, figures: Mapping[str, float]) -> float | None:
        """Return the value to compare with the target, or None if it was not measured."""
        value, unit = figures.get(self.figure), figures.get(self.of) if self.of else 1.0
        return value / unit if value is not None and unit else None

    def meets(self, value: float, limit: float) -> bool:
        return value >= limit if self.at_least else value <= limit

    def regression_limit(self, published: float) -> float:
        """Return the worst value that is no regression. A factor cannot widen zero, so the target stands in."""
        if published <= 0:
            return self.target
        return published / self.tolerance if self.at_least else published * self.tolerance

    def bound(self, limit: float) -> str:
        return f"at {'least' if self.at_least else 'most'} {self.form.format(limit)}"

    def describe(self, value: float, limit: float) -> str:
        return f"{self.name} is {self.form.format(value)}, expected {self.bound(limit)}"


# These hold in every benchmark that reports them, whatever was published.
INVARIANTS = (
    Budget("identical_runs", 1, at_least=True, of="runs"),
    Budget("committed_steps_lost", 0),
    Budget("recomputed_max", 1),
    Budget("failed_runs", 0),
    Budget("mirror_memory_ratio", 1, at_least=True),
)

SECONDS, RATIO, SHARE = "{:.2f} s", "{:.3f}", "{:.2%}"
# fmt: off
BUDGETS = {
    "recovery": (
        Budget("ddp3_hot_kill_s", 0.25, "Recovery from SIGKILL; DDP, hot spare (median)", SECONDS),
        Budget("hsdp4_hot_kill_s", 0.40, "Recovery from SIGKILL; HSDP, hot spare (median)", SECONDS),
        Budget("ddp3_warm_kill_s", 1.5, "Recovery from SIGKILL; DDP, warm spare (median)", SECONDS),
        Budget("ddp3_stop_s", 6.0, "Recovery from SIGSTOP (median)", SECONDS),
        Budget("node_loss_max_s", 2.0, "Slowest recovery from a killed node", SECONDS),
        Budget("node_cut_max_s", 6.0, "Slowest recovery from a partition in both directions", SECONDS),
        Budget("node_cut_from_max_s", 6.0, "Slowest recovery when a node's outgoing packets are dropped", SECONDS),
        Budget("node_cut_to_max_s", 6.0, "Slowest recovery when a node's incoming packets are dropped", SECONDS),
    ),
    "overhead": (
        Budget("ratio_16m", 1.02, "Step time relative to plain DDP, 16M parameters", RATIO, tolerance=1.05),
    ),
    "transparent": (
        Budget("step_ratio", 1.05, "Transparent mode: step time relative to torchrun", RATIO, tolerance=1.1),
        Budget("commit_cpu_ddp", 0.09, "Transparent mode: CPU time at the commit point, relative to the script's; DDP", RATIO, tolerance=1.2),
        Budget("commit_cpu_fsdp", 0.16, "Transparent mode: CPU time at the commit point, relative to the script's; FSDP2", RATIO, tolerance=1.2),
        Budget("commit_cpu_lora", 0.16, "Transparent mode: CPU time at the commit point, relative to the script's; LoRA", RATIO, tolerance=1.2),
        Budget("history_step_ratio", 1.2, "Transparent mode: a step's CPU time with a history of 100,000 dicts, relative to none", RATIO, tolerance=1.2),
        Budget("drill_cpu_ratio", 0.8, "A drill's CPU time, relative to the imports", RATIO, tolerance=1.5),
        Budget("sharded_recovery_ratio", 0.6, "Transparent mode: recovery of compiled FSDP2 relative to torchrun's restart", RATIO, tolerance=1.5),
        Budget("snapshot_10x_ms", 1.5, "Transparent mode: growth of the snapshot's time with ten times the rows", RATIO, of="snapshot_ms", tolerance=2.5),
        Budget("recovery_speedup", 3, "Transparent mode: recovery speed-up over torchrun", "{:.1f}", at_least=True, tolerance=1.5),
        Budget("trainer_recovery_steps", 3.5, "Transparent mode: a Trainer recovery, in steps", "{:.2f}", tolerance=1.5),
        Budget("recovery_over_start", 1.1, "Transparent mode: the slowest recovery of FSDP2, relative to its first start", RATIO, tolerance=1.5),
        Budget("stop_over_kill", 1.3, "Transparent mode: a stopped DDP rank with a long setup, relative to a killed one", RATIO, tolerance=1.3),
        Budget("late_recovery_ratio", 1.5, "Transparent mode: recovery at ten times the position in a shuffled stream", RATIO, tolerance=1.5),
        Budget("loader_save_added", 0.005, "Transparent mode: time that saving a shuffle buffer adds to the steps", "{:.2%}", tolerance=3),
        Budget("late_recovery_s", 1.5, "Transparent mode: recovery after step 1,010, relative to step 110", RATIO, of="early_recovery_s", tolerance=1.5),
    ),
    "gpu": (
        Budget("vision_added", 0.01, "Time added to ResNet-50's step on a GPU, without a mirror", "{:.0%}"),
        Budget("vision_mirrored_added", 0.06, "Time added to ResNet-50's step on a GPU, with a mirror", "{:.0%}"),
        Budget("vision_mirror_ms", 4, "Time that its mirror adds to ResNet-50's step", "{:.0f} ms"),
        Budget("llama_added", 0.03, "Time added to a Llama's step on a GPU, without a mirror", "{:.0%}"),
        Budget("mirrored_added", 0.03, "Time added to a Llama's step on a GPU, with a mirror", "{:.0%}"),
        Budget("mirrored_extra_gib", 1, "That Llama's extra GPU memory, allocated", "{:.1f} GiB"),
    ),
    "step_cost": (
        Budget("shard_checks_ms", 5, "Host time of a 7B shard's checksums and comparisons per step", "{:.1f} ms"),
        Budget("full_collections_ratio", 1.2, "Full garbage collections, relative to torchrun", "{:.2f}", tolerance=1.5),
    ),
    "sharded": (
        Budget("step_ratio", 1.10, "Step time with mirrors, relative to plain FSDP2", RATIO, tolerance=1.1),
        Budget("mirror_memory_ratio", 3, "Peak mirror memory, relative to the shard's state", RATIO, tolerance=1.2),
        Budget("zero_traffic_ratio", 2, "Mirror traffic of ZeRO-2, relative to its gradient shard", RATIO, tolerance=1.1),
        Budget("mirror_local_ratio", 0.7, "Mirror rate on one node, relative to a plain copy", RATIO, at_least=True, tolerance=1.3),
        Budget("mirror_remote_ratio", 0.8, "Mirror rate between nodes, relative to plain TCP", RATIO, at_least=True, tolerance=1.3),
        Budget("slow_link_step_ratio", 1.10, "Steady step on a link that is too slow for mirrors, relative to torchrun", RATIO, tolerance=1.15),
        Budget("local_fetch_ratio", 0.5, "Rebuild rate on one node, relative to a plain copy", RATIO, at_least=True, tolerance=1.3),
    ),
    "replica_check": (
        Budget("check_share_0p8m", 0.005, "Replica verification's share of step time, 0.8M parameters", SHARE),
        Budget("check_share_16m", 0.005, "Replica verification's share of step time, 16M parameters", SHARE),
    ),
    "transfer": (
        Budget("fraction_of_tcp", 0.6, "Transfer throughput, relative to plain TCP", "{:.0%}", at_least=True, tolerance=1.6),
        Budget("extra_memory_fraction", 0.1, "Extra memory of a transfer, relative to the state", SHARE, tolerance=10),
    ),
    "control": (
        Budget("decision_p99_s", 0.25, "From a failure report until the decision is received (p99)", SECONDS),
        Budget("cpu_share", 0.5, "Controller CPU, with an incident every few seconds", "{:.2f} cores"),
        Budget("core_decision_s", 0.010, "One decision at 16,384 ranks", "{:.4f} s"),
        Budget("month_wall_s", 300, "Simulating a month of 16,384 ranks", "{:.0f} s"),
        Budget("month_memory_gb", 4, "Memory to simulate a month of 16,384 ranks", "{:.2f} GB"),
        Budget("recovery_under_load_ratio", 2, "A recovery under the worst load on the API, relative to none", "{:.1f}×", tolerance=1.5),
    ),
    "large_job": (
        Budget("ranks", 2048, "Ranks in the simulation of a large job", at_least=True, tolerance=1),
        Budget("recovery_cpu_s", 10, "The busiest process's CPU time in a recovery of 2,048 ranks", SECONDS),
        Budget("recovery_growth", 10, "The busiest process's CPU time in a recovery of 2,048 ranks, relative to 256", "{:.1f}", tolerance=1.5),
        Budget("extra_sockets", 64, "Keepstep's sockets in a rank, beyond one mesh of the world"),
    ),
    "scaling": (
        Budget("simulate_ratio", 12, "Growth of `keepstep simulate`'s time with ten times the input", "{:.1f}"),
        Budget("report_peak_mb", 500, "Memory of `keepstep report` for 512 ranks and 100,000 steps", "{:.0f} MB"),
        Budget("report_ratio", 12, "Growth of `keepstep guarantee report`'s time with ten times the input", "{:.1f}"),
    ),
    "clocks": (
        Budget("idle_p99_ns", 1000, "Clock error on an idle fabric (p99)", "{:,.0f} ns", tolerance=3),
        Budget("tcp_p99_ns", 1000, "Clock error under TCP saturation (p99)", "{:,.0f} ns", tolerance=3),
        Budget("tcp_ntp_p99_ns", 5, "NTP-style clock error on 16 flows, relative to Keepstep's, under TCP saturation", "{:.1f}", at_least=True, of="tcp_p99_ns", tolerance=3),
        Budget("prober_cpu_share", 0.05, "The busiest prober's share of a core", "{:.1%}"),
    ),
    "localise": (
        Budget("precision_100k", 0.97, "Precision in finding lossy links", RATIO, at_least=True, tolerance=1.02),
        Budget("recall_100k", 0.9, "Recall in finding lossy links", RATIO, at_least=True, tolerance=1.02),
        Budget("false_alarm_rate", 0.01, "Windows with a false alarm", SHARE),
        Budget("solve_1024_s", 2, "Slowest localisation among 1,024 hosts", SECONDS),
        *(
            Budget(f"{fault}_named", 0.95, f"Trials in which a {fault.replace('_', ' ')} is named", "{:.0%}", at_least=True, of="fabric_trials", tolerance=1.1)
            for fault in ("lossy_link", "congested_link", "bad_switch")
        ),
        *(
            Budget(f"{key}_named", 0.95, f"Trials in which {fault} is named", "{:.0%}", at_least=True, of="rails_trials", tolerance=1.1)
            for key, fault in (("rail", "a host's lossy rail"), ("rail_leaf", "a rail's failed leaf"), ("management", "a lossy management link"))
        ),
        Budget("rails_cpu_ratio", 1.1, "The prober's CPU time with eight rails, relative to one network", RATIO, tolerance=1.2),
    ),
    "dashboard": (
        Budget("incident_shown_max_s", 2, "From a kill until the dashboard shows it (maximum)", SECONDS),
    ),
    "cuda_path": (
        Budget("host_waits_per_step", 0, "Host waits before the commit barrier per step"),
        Budget("host_copies_per_step", 2, "Device-to-host copies per step", tolerance=1),
        Budget("transfer_host_mb", 256, "Extra host memory to transfer 2 GiB of GPU state", "{:.0f} MB", tolerance=10),
        Budget("stuck_gpu_detect_s", 60, "From a stuck kernel to its incident; FSDP2 with steps of 3 s", SECONDS, tolerance=1.3),
        Budget("leaked_bytes_per_step", 0, "Transparent mode: growth of GPU memory per step", "{:,.0f} bytes"),
        Budget("blocking_collectives", 0, "Transparent mode: collectives that block the host"),
        Budget("kernel_ratio", 1.10, "Transparent mode: kernels relative to torchrun; FSDP2", RATIO, tolerance=1.05),
        Budget("collective_cpu_ratio", 1.5, "Transparent mode: CPU time of a direct collective, relative to nonblocking torchrun", RATIO, tolerance=1.5),
    ),
    "peers": (
        Budget("finish_ratio_keepstep", FINISH_RATIO, "Run time with two kills and a hang, relative to no faults", RATIO, tolerance=1.2),
        *(
            Budget("finish_ratio_keepstep_transparent", 1, f"Transparent mode: run time with two kills and a hang, relative to {system}", RATIO, of=f"finish_ratio_{system.lower()}", tolerance=1.3)
            for system in ("torchft", "NVRx")
        ),
        Budget("keepstep_transparent_kill_s", 1, "Transparent mode: recovery from a kill, relative to torchft", RATIO, of="torchft_kill_s", tolerance=1.5),
        *(
            Budget(f"{system}_s", factor, f"Recovery speed-up over {system}", "{:.1f}", at_least=True, of="keepstep_s", tolerance=1.5)
            for system, factor in FASTER.items()
        ),
    ),
}
# fmt: on

# Figures that a full run of each benchmark must produce.
REQUIRED_FIGURES = {
    "recovery": (
        *("ddp3_hot_kill_s", "hsdp4_hot_kill_s", "ddp3_warm_kill_s", "ddp3_stop_s", "node_loss_s"),
        *("runs", "identical_runs", "committed_steps_lost", "recomputed_max"),
    ),
    "overhead": ("ratio_0p8m", "ratio_16m"),
    "replica_check": ("check_share_0p8m", "check_share_16m"),
    "transparent": (
        *("step_ratio", "recovery_speedup", "late_recovery_s", "sharded_recovery_ratio"),
        *("snapshot_ms", "snapshot_10x_ms", "snapshot_deep_ms", "snapshot_history_ms"),
        *("drill_cpu_ratio", "history_step_ratio", "trainer_recovery_steps", "recovery_over_start"),
        *("commit_cpu_ddp", "commit_cpu_fsdp", "commit_cpu_lora", "stop_over_kill"),
        *("late_recovery_ratio", "loader_save_added"),
    ),
    "gpu": (
        *(budget.figure for budget in BUDGETS["gpu"]),
        "vision_torchrun_step_ms",
        "llama_torchrun_step_ms",
    ),
    "step_cost": ("shard_checks_ms", "full_collections_ratio", "planted_stall_added", "torchrun_noise"),
    "sharded": (
        *("runs", "identical_runs", "committed_steps_lost"),
        *("step_ratio", "async_save_ratio", "mirror_memory_ratio", "zero_traffic_ratio"),
        *("mirror_local_ratio", "mirror_remote_ratio", "local_fetch_ratio"),
    ),
    "transfer": ("fraction_of_tcp", "extra_memory_fraction"),
    "cuda_path": (
        "host_waits_per_step",
        "host_copies_per_step",
        "transfer_host_mb",
        "stuck_gpu_detect_s",
        "leaked_bytes_per_step",
        "blocking_collectives",
        "collective_cpu_ratio",
        "kernel_ratio",
        "ddp_extra_calls",
        "fsdp_extra_calls",
    ),
    "control": (
        "decision_p99_s",
        "cpu_share",
        "core_decision_s",
        "month_wall_s",
        "month_memory_gb",
        "recovery_under_load_ratio",
    ),
    "large_job": ("ranks", "recovery_cpu_s", "recovery_growth", "extra_sockets"),
    "scaling": ("simulate_ratio", "report_ratio", "report_peak_mb"),
    "clocks": ("idle_p99_ns", "tcp_p99_ns", "tcp_ntp_p99_ns", "prober_cpu_share", "sim256_p99_ns"),
    "localise": (
        "precision_100k",
        "recall_100k",
        "false_alarm_rate",
        "solve_1024_s",
        "fabric_trials",
        "rails_trials",
    ),
    "dashboard": ("incident_shown_max_s", "timeline_shown_max_s", "dashboard_kills"),
    "peers": tuple(
        key
        for system in ("keepstep", "keepstep_transparent", "torchrun", "torchft", "torchft_shrinking", "nvrx")
        for key in (f"{system}_s", f"finish_ratio_{system}")
    ),
}


def read_published() -> dict[str, dict[str, float]]:
    published: dict[str, dict[str, float]] = json.loads(PUBLISHED.read_text(encoding="utf-8"))
    return published


def measured(benchmark: str, figures: Mapping[str, float]) -> Iterator[tuple[Budget, float]]:
    """Yield each of the benchmark's budgets that `figures` has a value for, with that value."""
    for budget in BUDGETS.get(benchmark, ()):
        if (value := budget.value(figures)) is not None:
            yield budget, value


def print_missed(benchmark: str, figures: Mapping[str, float]) -> None:
    for budget, value in measured(benchmark, figures):
        if not budget.meets(value, budget.target):
            print(f"missed target: {budget.describe(value, budget.target)}")


def enforce(benchmark: str, figures: Mapping[str, float], *, quick: bool, partial: bool = False) -> None:
    """Print the missed targets, and raise SystemExit if a figure is incorrect, has regressed or is missing.

    Args:
        quick: Only print the failures, and a warning if the run took too long.
        partial: Require no figure, because only part of the benchmark ran.
    """
    failures = [
        f"incorrect: {invariant.describe(value, invariant.target)}"
        for invariant in INVARIANTS
        if (value := invariant.value(figures)) is not None and not invariant.meets(value, invariant.target)
    ]
    print_missed(benchmark, figures)
    published = read_published().get(benchmark, {})
    for budget, value in measured(benchmark, figures):
        before = published.get(budget.name)
        if before is not None and not budget.meets(value, limit := budget.regression_limit(before)):
            failures.append(
                f"regression: {budget.describe(value, limit)} (published: {budget.form.format(before)})"
            )
    required = () if quick or partial else REQUIRED_FIGURES.get(benchmark, ())
    if missing := [name for name in required if name not in figures]:
        failures.append(f"not measured: {', '.join(missing)}")
    if failures and not quick:
        raise SystemExit("\n".join(failures))
    for failure in failures:
        print(f"{failure} (not enforced in a quick run)")
    took_s = time.time() - psutil.Process().create_time()
    if quick and took_s > (limit_s := LONGER_QUICK_S.get(benchmark, QUICK_S)):
        print(f"too slow for a quick run: {took_s:.0f} s, at most {limit_s:.0f}")
