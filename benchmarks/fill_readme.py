"""Write the tables of benchmarks/README.md, and the figures of the README, the manual and `keepstep cost`.

python benchmarks/fill_readme.py build        # reads build/recovery.json and so on

It also writes published.json, against which later runs are checked for regressions. The figures of a benchmark
that has no file in the folder are left unchanged. A gpu.json must be that of a full run on a real GPU.
"""

from __future__ import annotations

import json
import re
import string
import sys
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks import budgets
from benchmarks.support.break_even import MAX_GPUS, smallest_paying_gpus

ROOT = Path(__file__).resolve().parent.parent
README = ROOT / "README.md"
RESULTS = ROOT / "benchmarks" / "README.md"
SUMMARY = ROOT / "docs" / "benchmarks.md"
COST_DEFAULTS = ROOT / "keepstep" / "tools" / "cost" / "defaults.py"

# For each benchmark: label -> format string over the benchmark's figures.
TABLES = {
    "recovery": {
        "SIGKILL mid-step; DDP, 3 ranks, hot spare (median)": "{ddp3_hot_kill_s:.2f} s",
        "SIGKILL mid-step; DDP, 3 ranks, warm spare (median)": "{ddp3_warm_kill_s:.2f} s",
        "SIGKILL mid-step; HSDP 2×2, hot spare (median)": "{hsdp4_hot_kill_s:.2f} s",
        "SIGSTOP; DDP, 3 ranks, hot spare (median)": "{ddp3_stop_s:.2f} s",
        "Node killed, with its agent and both workers (median, maximum)": "{node_loss_s:.2f} s, {node_loss_max_s:.2f} s",
        "Node partitioned in both directions (median, maximum)": "{node_cut_s:.2f} s, {node_cut_max_s:.2f} s",
        "Node's outgoing packets dropped (median, maximum)": "{node_cut_from_s:.2f} s, {node_cut_from_max_s:.2f} s",
        "Node's incoming packets dropped (median, maximum)": "{node_cut_to_s:.2f} s, {node_cut_to_max_s:.2f} s",
        "Workers killed or stopped": "{kills:.0f}",
        "Nodes killed or partitioned": "{nodes_lost:.0f}",
        "Committed steps lost, in total": "{committed_steps_lost:.0f}",
        "Steps retried per failure, at most": "{recomputed_max:.0f}",
        "Jobs bit-identical to their baseline": "{identical_runs:.0f} of {runs:.0f}",
        "Jobs repeated because the health policy migrated a rank": "{repeated_jobs:.0f}",
    },
    "overhead": {
        "Step time relative to plain DDP, 0.8M parameters (range over groups)": "{ratio_0p8m:.3f} ({ratio_min_0p8m:.3f} to {ratio_max_0p8m:.3f})",
        "Step time relative to plain DDP, 16M parameters (range over groups)": "{ratio_16m:.3f} ({ratio_min_16m:.3f} to {ratio_max_16m:.3f})",
        "Step time of plain DDP: 0.8M, 16M parameters": "{plain_ms_0p8m:.1f} ms, {plain_ms_16m:.0f} ms",
        "Difference between the two plain jobs: 0.8M, 16M parameters": "{noise_0p8m:.1%}, {noise_16m:.1%}",
        "Not in the ratio: share of a core for agent and controller, for torchrun": "{launcher_cores:.1%}, {torchrun_cores:.1%}",
    },
    "step_cost": {
        "Full collections in 1,000 steps (torchrun; model-aware mode): vision, Llama DDP, Llama FSDP2": ", ".join(
            f"{{{job}_full_collections:.1f}} ({{{job}_torchrun_full_collections:.1f}}; {{{job}_aware_full_collections:.1f}})"
            for job in ("vision", "llama_ddp", "llama_fsdp")
        ),
        "Full collections of the three jobs together, relative to torchrun": "{full_collections_ratio:.2f}",
        **{
            f"7B shard, {mode}, {part}: CPU time of the training thread, kernels, waits, GPU memory traffic": (
                f"{{{key}_ms:.1f}} ms, {{{key}_kernels:,.0f}}, {{{key}_waits:.0f}}, {{{key}_gb:.0f}} GB"
            )
            for mode, part, key in (
                ("transparent mode", "checksums and comparisons", "shard_checks"),
                ("transparent mode", "whole mirror", "shard_mirror"),
                ("model-aware mode", "checksums and comparisons", "shard_aware_checks"),
                ("model-aware mode", "whole mirror", "shard_aware_mirror"),
            )
        },
        "7B shard: sent to the mirror per step": "{shard_sent_gb:.1f} GB",
    },
    "transparent": {
        "Step time under torchrun, and Keepstep's relative to it": "{step_s:.2f} s, {step_ratio:.2f}",
        "CPU time at the commit point, relative to the script's: DDP, FSDP2, LoRA": "{commit_cpu_ddp:.2f}, {commit_cpu_fsdp:.2f}, {commit_cpu_lora:.2f}",
        "CPU time of a drill, of a new worker's imports, and their ratio": "{drill_cpu_s:.1f} s, {imports_cpu_s:.1f} s, {drill_cpu_ratio:.2f}",
        "Snapshot per step, 50,000 rows (mean)": "{snapshot_ms:.1f} ms",
        "Snapshot per step, 500,000 rows (mean)": "{snapshot_10x_ms:.1f} ms",
        "Snapshot per step, 48 layers (mean)": "{snapshot_deep_ms:.1f} ms",
        "Snapshot per step, 10,000 kept loss tensors (mean)": "{snapshot_history_ms:.1f} ms",
        "A step's CPU time with a history of 100,000 dicts, relative to none": "{history_step_ratio:.2f}",
        "Kill until the next new step, compiled FSDP2: Keepstep, torchrun, ratio": "{sharded_recovery_s:.1f} s, {sharded_restart_s:.1f} s, {sharded_recovery_ratio:.2f}",
        "Kill until the next new step: Keepstep, torchrun": "{recovery_s:.1f} s, {restart_s:.1f} s",
        "Recovery speed-up": "{recovery_speedup:.1f}",
        "Kill until the next new step, in steps (median of three)": "{trainer_recovery_steps:.2f}",
        "FSDP2 with a long setup: slowest recovery, first start, ratio": "{slowest_recovery_s:.1f} s, {first_start_s:.1f} s, {recovery_over_start:.2f}",
        "DDP with a long setup: a stopped rank, a killed one, ratio": "{ddp_stop_s:.1f} s, {ddp_kill_s:.1f} s, {stop_over_kill:.2f}",
        "Kill until the next new step, small model: after step 110, after step 1,010": "{early_recovery_s:.1f} s, {late_recovery_s:.1f} s",
        "Shuffled text: early recovery, late recovery, time added by saves": "{text_early_s:.1f} s, {text_late_s:.1f} s, {text_save_added:.2%}",
        "Shuffled images: early recovery, late recovery, time added by saves": "{images_early_s:.1f} s, {images_late_s:.1f} s, {images_save_added:.2%}",
        "Memory of a rank under torchrun, and what Keepstep adds": "{rank_memory_mb:,.0f} MB, {extra_memory_mb:,.0f} MB",
    },
    "optimizations": {
        "Four sources: a copy at 1 Gbit/s per connection": "{sources_1gbit_on_wall_s:.2f} s on, {sources_1gbit_off_wall_s:.2f} s off",
        "Four sources: a copy at 5 Gbit/s per connection": "{sources_5gbit_on_wall_s:.2f} s on, {sources_5gbit_off_wall_s:.2f} s off",
        "Four sources: CPU time of a copy without a limit": "{sources_unlimited_on_cpu_s:.2f} s on, {sources_unlimited_off_cpu_s:.2f} s off",
        "Prestarted processes: a successor's CPU time in a recovery of Trainer with FSDP2, without drills": "{prestart_on_cpu_s:.1f} s on, {prestart_off_cpu_s:.1f} s off",
        "Prestarted processes: duration of that recovery": "{prestart_on_wall_s:.1f} s on, {prestart_off_wall_s:.1f} s off",
        "CPU priorities: step time during the first drills, relative to later steps": "{priorities_on_slowdown:.2f} on, {priorities_off_slowdown:.2f} off",
        "CPU priorities: duration of those drills": "{priorities_on_drills_s:.1f} s on, {priorities_off_drills_s:.1f} s off",
    },
    "sharded": {
        "Step time of plain FSDP2 (median)": "{step_s:.2f} s",
        "Step time relative to that: Keepstep; `dcp.async_save` at every step": "{step_ratio:.3f}; {async_save_ratio:.3f}",
        "Peak mirror memory, relative to the shard's state": "{mirror_memory_ratio:.2f} × {state_mb:.0f} MB",
        "Mirror traffic of ZeRO-2, relative to its gradient shard": "{zero_traffic_ratio:.2f}",
        "Large shard: size": "{mirror_shard_gb:.1f} GB",
        "Large shard on one node: rate, and relative to a plain copy": "{mirror_local_gb_per_s:.1f} GB/s, {mirror_local_ratio:.2f}",
        "Large shard between nodes: rate, and relative to plain TCP": "{mirror_remote_gb_per_s:.1f} GB/s, {mirror_remote_ratio:.2f}",
        "Large shard rebuilt on one node, without the updates: rate, and relative to a plain copy": "{local_fetch_gb_per_s:.1f} GB/s, {local_fetch_ratio:.2f}",
        "Large shard: step time if gradients leave during backward, relative to leaving at the barrier": "{early_send_ratio:.2f}",
        "Slow link: torchrun's step; relative to it before the mirrors move, and after": "{slow_link_step_s:.2f} s; {slow_link_early_ratio:.2f}, {slow_link_step_ratio:.2f}",
        "Committed steps lost": "{committed_steps_lost:.0f} in {kills:.0f} worker and {nodes_lost:.0f} node failures",
        "Jobs bit-identical to plain FSDP2": "{identical_runs:.0f} of {runs:.0f}",
    },
    "replica_check": {
        "Share of step time, 0.8M parameters": "{check_share_0p8m:.2%}",
        "Share of step time, 16M parameters": "{check_share_16m:.2%}",
    },
    "acknowledgement": {
        "Time added per step by the backup acknowledgement (median)": "{gate_ack_ms:.2f} ms",
        "Step time of that job (median)": "{step_ms:.1f} ms",
    },
    "ring": {"Time added per collective by the flight recorder": "{call_us:.1f} µs"},
    "transfer": {
        "Throughput for 1 GB, relative to plain TCP": "{fraction_of_tcp:.0%}",
        "Extra memory, relative to the state": "{extra_memory_fraction:.1%}",
    },
    "migration": {
        "Stall (median, maximum)": "{stall_s:.2f} s, {stall_max_s:.2f} s",
        "Step time (median)": "{median_step_s:.2f} s",
        "Migrations": "{migrations:.0f}",
        "Bytes pre-copied (median)": "{background_bytes:,.0f}",
        "Bytes sent at the switch (median)": "{boundary_bytes:,.0f}",
        "Hot spare as target: time until ready (median)": "{ready_s:.2f} s",
        "Hot spare as target: training speed meanwhile": "{preparation_speed:.0%}",
        "New worker as target: time until ready (median)": "{ready_started_s:.2f} s",
        "New worker as target: training speed meanwhile": "{preparation_speed_started:.0%}",
        "New worker as target, 1 rank and a free core: training speed meanwhile": "{preparation_speed_free:.0%}",
        "100 MB of state, 2 ranks: stall, step time (medians)": "{stall_100mb_s:.2f} s, {median_step_100mb_s:.2f} s",
        "1 GB of state, 2 ranks: stall, step time": "{stall_1gb_s:.2f} s, {median_step_1gb_s:.2f} s",
        "1 GB of state: bytes pre-copied": "{background_1gb_bytes:,.0f}",
        "1 GB of state: bytes sent at the switch": "{boundary_1gb_bytes:,.0f}",
        "Steps retried, in total": "{recomputed_steps:.0f}",
        "Jobs bit-identical to their baseline": "{identical_runs:.0f}",
    },
    "borrowed": {
        "From node loss; hot spare, no backfill job": "{hot_s:.2f} s",
        "From node loss; hot spare next to a backfill job": "{hot_borrowed_s:.2f} s",
        "From node loss; new worker after a backfill job": "{started_borrowed_s:.2f} s",
        "From eviction; hot spare": "{evicted_hot_borrowed_s:.2f} s",
        "From eviction; new worker": "{evicted_started_borrowed_s:.2f} s",
    },
    "control": {
        "From a failure report until the decision is received (p99)": "{decision_p99_s:.2f} s",
        "From a failure report until all agents have the decision (p99)": "{everywhere_p99_s:.2f} s",
        "Controller CPU, with an incident every few seconds": "{cpu_share:.2f} cores",
        "Controller CPU, without failures": "{calm_cpu_share:.2f} cores",
        "Controller memory": "{memory_mb:.0f} MB",
        "One decision at 16,384 ranks": "{core_decision_s:.4f} s",
        "Slowest decision at 16,384 ranks": "{core_decision_max_s:.4f} s",
        "Simulating a month of 16,384 ranks at published failure rates": "{month_wall_s:.0f} s",
        "Memory for that simulation": "{month_memory_gb:.2f} GB",
        "A real job's recovery without clients": "{recovery_without_load_s:.1f} s",
        "With 16 clients that ask for `/metrics` and hang up after 2 ms": "{recovery_under_hangups_s:.1f} s",
        "With 8 that upload without a token": "{recovery_under_uploads_s:.1f} s",
        "With 64 that pipeline requests for metrics, status, health and logs": "{recovery_under_pipelines_s:.1f} s",
        "With 16 that send WebSocket pings without a token": "{recovery_under_pings_s:.1f} s",
        "The slowest of these, relative to no clients": "{recovery_under_load_ratio:.1f}×",
        "Slowest `keepstep status`, without and with clients": "{status_without_load_s:.1f} s, {status_under_load_s:.1f} s",
    },
    "large_job": {
        "Simulated ranks": "{ranks:,.0f}",
        "CPU time from the loss to the resumption: the controller, the busiest agent, the busiest rank": "{controller_cpu_s:.1f} s, {agent_cpu_s:.1f} s, {rank_cpu_s:.1f} s",
        "The largest of these, relative to a job of 256 ranks": "{recovery_growth:.1f}",
        "Keepstep's sockets in a rank, beyond one mesh of the world": "{extra_sockets:.0f}",
        "Keys in the store, at most": "{store_keys:,.0f}",
        "Agents that one agent asks for a rank's state, at most": "{agents_asked:.0f}",
    },
    "scaling": {
        "`keepstep simulate`: CPU time, and with ten times the failures": "{simulate_s:.1f} s, {simulate_10x_s:.1f} s",
        "`keepstep simulate`: ratio": "{simulate_ratio:.1f}",
        "`keepstep guarantee report`: CPU time, and with ten times the ledger": "{report_s:.1f} s, {report_10x_s:.1f} s",
        "`keepstep guarantee report`: ratio": "{report_ratio:.1f}",
        "`keepstep report` for 512 ranks and 100,000 steps: peak memory": "{report_peak_mb:.0f} MB",
    },
    "clocks": {
        **{
            f"{load}: p99 error; extrapolated 5 s; NTP-style on 16 flows; on one flow": (
                f"{{{key}_p99_ns:,.0f}} ns; {{{key}_now_p99_ns:,.0f}} ns; "
                f"{{{key}_ntp_p99_ns:,.0f}} ns; {{{key}_ntp_one_flow_p99_ns:,.0f}} ns"
            )
            for key, load in (
                ("idle", "Idle"),
                ("tcp", "TCP saturation"),
                ("downlink", "Every path to one host queued"),
                ("flood", "Every path between the leaves queued"),
            )
        },
        "p99 error if the monitor starts under the load: TCP, one host, between the leaves": "{tcp_cold_p99_ns:,.0f} ns, {downlink_cold_p99_ns:,.0f} ns, {flood_cold_p99_ns:,.0f} ns",
        "Errors within the reported bound, for the four loads": "{idle_bound_share:.1%}, {tcp_bound_share:.1%}, {downlink_bound_share:.1%}, {flood_bound_share:.1%}",
        "Share of a core for the busiest prober": "{prober_cpu_share:.1%}",
        "256 simulated hosts: p99 error in the first window, and in the worst of the next nine": "{sim256_first_p99_ns:,.0f} ns, {sim256_p99_ns:,.0f} ns",
    },
    "localise": {
        "Precision and recall": "{precision_100k:.3f}, {recall_100k:.3f}",
        "The same at a background loss of 0.01% only": "{precision_100k_background_1e-4:.3f}, {recall_100k_background_1e-4:.3f}",
        "007-style voting, with its usual threshold": "{voting_precision_100k:.3f}, {voting_recall_100k:.3f}",
        "007-style voting, with the best threshold in hindsight": "{tuned_voting_precision_100k:.3f}, {tuned_voting_recall_100k:.3f}",
        "Windows with a false alarm at a background loss of 0.01%: equal, log-normal": "{false_alarm_rate:.1%}, {uneven_false_alarm_rate:.1%} of {quiet_decisions:.0f}",
        "Slowest solution for 1,024 hosts": "{solve_1024_s:.2f} s",
        "Named on the fabric: lossy link, congested link, bad switch": "{lossy_link_named:.0f}, {congested_link_named:.0f}, {bad_switch_named:.0f} of {fabric_trials:.0f} each",
        "Windows until then (medians)": "{lossy_link_median_windows:.0f}, {congested_link_median_windows:.0f}, {bad_switch_median_windows:.0f}",
        "Wrong findings on the fabric, in total": "{fabric_wrong_findings:.0f}",
        "Named with rails: a host's lossy rail, a failed leaf, a lossy management link": "{rail_named:.0f}, {rail_leaf_named:.0f}, {management_named:.0f} of {rails_trials:.0f} each",
        "Windows until then, with rails (medians)": "{rail_median_windows:.0f}, {rail_leaf_median_windows:.0f}, {management_median_windows:.0f}",
        "Wrong findings with rails, in total": "{rails_wrong_findings:.0f}",
        "A prober's share of a core: one network, eight rails and a management network": "{one_network_cpu_share:.1%}, {eight_rails_cpu_share:.1%}",
    },
    "collector": {
        "CPU time per window: 128 hosts, 1,024 hosts": "{analysis_128_s:.2f} s, {analysis_1024_s:.2f} s",
        "The same for the first window": "{analysis_128_first_s:.2f} s, {analysis_1024_first_s:.2f} s",
    },
    "dashboard": {
        "From a kill until the page shows the incident (median, maximum)": "{incident_shown_s:.2f} s, {incident_shown_max_s:.2f} s",
        "Until it shows the timeline of the finished recovery (median, maximum)": "{timeline_shown_s:.2f} s, {timeline_shown_max_s:.2f} s",
        "Ranks killed": "{dashboard_kills:.0f}",
    },
    "cuda_path": {
        **{
            f"Transparent mode: {counted}": ", ".join(
                f"{{{layout}_{name}}}" for layout in ("ddp", "fsdp", "hsdp")
            )
            for name, counted in (
                ("gradient_bytes:,.0f", "bytes of gradients per rank"),
                ("extra_device_bytes:,.0f", "extra bytes on the GPU at the peak"),
                ("pinned_bytes:,.0f", "pinned bytes"),
                ("leaked_bytes_per_step:,.0f", "growth per step in bytes, with `gc.disable()`"),
                ("blocking_collectives:.0f", "collectives that block the host"),
                ("kernel_ratio:.2f", "kernels relative to torchrun"),
                ("extra_calls:,.0f", "calls of Python and C functions added to `optimizer.step()`"),
            )
        },
        **{
            f"{counted} per step; {model}": f"{{{layout}_{name}_per_step:.0f}} ({{{layout}_{name}_max:.0f}})"
            for name, counted in (
                ("host_waits", "Host waits before the commit barrier"),
                ("host_copies", "Device-to-host copies"),
                ("synchronizations", "CUDA synchronization calls, besides the barrier's wait,"),
            )
            for layout, model in (("ddp", "DDP"), ("hsdp", "HSDP"))
        },
        "Extra host memory to transfer 2 GiB of state, the larger of NCCL and TCP": "{transfer_host_mb:.0f} MB",
        "Transparent mode: CPU time of a direct collective, relative to nonblocking and to default torchrun": "{collective_cpu_ratio:.2f}×, {collective_default_cpu_ratio:.2f}×",
        "Transparent mode: the same for a scalar, whose result is kept for warm-ups": "{scalar_collective_cpu_ratio:.2f}×, {scalar_collective_default_cpu_ratio:.2f}×",
        "Transparent mode: function calls added to a direct all-reduce": "{collective_extra_calls:.0f}",
        "Transparent mode: from a stuck kernel to its incident; FSDP2, steps of 3 s, default flags": "{stuck_gpu_detect_s:.0f} s",
    },
}


def _compared(system: str, *, has_run_on_gpus: str) -> str:
    """Return the format string of a system's cells under README_HEADER, over the figures of peers.py."""
    cells = (
        f"{{{system}_lines:.0f}}",
        f"{{{system}_kill_s:.1f}} s",
        f"{{{system}_recomputed:.0f}}",
        f"{{finish_ratio_{system}:.2f}}×",
        has_run_on_gpus,
    )
    return " | ".join(cells)


HEADLINES = {
    "Keepstep, transparent": _compared("keepstep_transparent", has_run_on_gpus="**On one**"),
    "Keepstep, model-aware": _compared("keepstep", has_run_on_gpus="**On one**"),
    "torchrun with checkpoints": _compared("torchrun", has_run_on_gpus="Yes"),
    "torchft with a spare": _compared("torchft", has_run_on_gpus="Yes"),
    "NVRx in-job restart": _compared("nvrx", has_run_on_gpus="Yes"),
}
README_HEADER = (
    "| System | Lines to change | A kill costs | Steps lost | Whole run | Has run on GPUs |",
    "|---|---|---|---|---|---|",
)
# The jobs of the README's and the manual's tables of overheads, with their names in the figures of gpu.py.
GPU_JOBS = {
    "ResNet-50, DDP, 0.1 s": "vision",
    "ResNet-50 with a mirror": "vision_mirrored",
    "Llama 1B, FSDP2, 1 s": "llama",
    "Llama 1B with a mirror": "mirrored",
}
RESOLUTION = 0.03  # two runs of the Llama under torchrun have differed by 2.4%
PAYING_HEADER = ("| Job and step | Overhead | Pays from |", "|---|---|---|")
GPU_COLUMNS = {
    "By `keepstep status`": "{JOB_claimed:.0%}",
    "Extra GPU memory, allocated": "{JOB_extra_gib:.1f} GiB",
    "Reserved": "{JOB_extra_reserved_gib:.1f} GiB",
    "Extra host memory": "{JOB_extra_host_gib:.1f} GiB",
}
GPU_SENTENCES = (
    "Under torchrun, ResNet-50's step took {vision_torchrun_step_ms:.0f} ms, and the Llama's {llama_torchrun_step_ms:,.0f} ms.",
    "The Llama's peak there was {llama_torchrun_allocated_gib:.0f} GiB of GPU memory.",
    "With its mirror, it needed {mirrored_settling_steps:.0f} steps to come within 15% of its steady time.",
    "A kill cost it {mirrored_recovery_s:.0f} s, without a spare.",
    "At a stop, saving its {mirrored_save_gb:.0f} GB took {mirrored_save_s:.0f} s.",
)
# The constants of COST_DEFAULTS are named after these figures.
COST_FIGURES = {
    "gpu": (
        "vision_torchrun_step_ms",
        "llama_torchrun_step_ms",
        *(f"{job}_added" for job in GPU_JOBS.values()),
    ),
    "transparent": ("trainer_recovery_steps",),
}
HEADER = ("| Measurement | Result |", "|---|---|")
SOURCE = re.compile(r"^- (?P<source>Commit .*): (?P<scripts>`.*`)\.$", re.MULTILINE)


class Missing:
    """Stands for a figure that a run lacks, so that no stale value remains."""

    def __format__(self, _: str) -> str:
        return "n/a"


def filled(template: str, figures: dict[str, float]) -> str:
    """Return the formatted template, or nothing if one of its figures is missing."""
    try:
        return template.format_map(figures)
    except KeyError:
        return ""


def row(label: str, template: str, result: dict[str, Any]) -> str:
    names = [name for _, name, _, _ in string.Formatter().parse(template) if name]
    found = {name: value for name in names if (value := result["figures"].get(name)) is not None}
    text = template.format_map(dict.fromkeys(names, Missing()) | found) if found else "not measured"
    return f"| {label} | {text} |"


def table(benchmark: str, result: dict[str, Any]) -> str:
    """Return a benchmark's table, followed by its command."""
    rows = [row(label, template, result) for label, template in TABLES[benchmark].items()]
    return "\n".join([*HEADER, *rows, "", f"From `python benchmarks/{benchmark}.py`."])


def sources(text: str, results: dict[str, dict[str, Any]]) -> str:
    """List each commit and machine once, with its benchmarks. Those not in `results` keep their entry in `text`."""
    by_script = {
        script: line["source"] for line in SOURCE.finditer(text) for script in line["scripts"].split(", ")
    }
    for benchmark in results.keys() & {*TABLES, "gpu"}:
        machine = results[benchmark]["versions"]
        gpu = filled(" and one {gpu} (driver {driver}, NCCL {nccl})", machine)
        by_script[f"`{benchmark}.py`"] = (
            f"Commit `{machine.get('commit', 'unknown')}` on {machine['cores']} CPU cores ({machine['processor']}){gpu}, "
            f"torch {machine['torch']}, Python {machine['python']}"
        )
    scripts: dict[str, list[str]] = {}
    for script, source in sorted(by_script.items()):
        scripts.setdefault(source, []).append(script)
    return "\n".join(f"- {source}: {', '.join(names)}." for source, names in scripts.items())


def publish(results: dict[str, dict[str, Any]]) -> dict[str, dict[str, float]]:
    """Return the published values of the figures that have a target, updated from `results`."""
    return budgets.read_published() | {
        benchmark: {budget.name: value for budget, value in budgets.measured(benchmark, result["figures"])}
        for benchmark, result in results.items()
        if benchmark in budgets.BUDGETS
    }


def missed_targets(published: dict[str, dict[str, float]]) -> str:
    """Return the table of the published values that miss their targets."""
    rows = [
        f"| {budget.label} | {budget.bound(budget.target)} | {budget.form.format(value)} | `{benchmark}.py` |"
        for benchmark, its_budgets in budgets.BUDGETS.items()
        for budget in its_budgets
        if (value := published.get(benchmark, {}).get(budget.name)) is not None
        and not budget.meets(value, budget.target)
    ]
    header = ["| Measurement | Target | Result | Benchmark |", "|---|---|---|---|"]
    return "\n".join([*header, *rows]) if rows else "None."


def replace_block(text: str, name: str, content: str) -> str:
    """Replace the text between the markers `name`. Raises ValueError if they are missing."""
    begin, end = f"<!-- {name}:begin -->", f"<!-- {name}:end -->"
    return f"{text[: text.index(begin)]}{begin}\n\n{content}\n\n{text[text.index(end) :]}"


def update_results(text: str, results: dict[str, dict[str, Any]]) -> str:
    for benchmark in results.keys() & TABLES.keys():
        text = replace_block(text, benchmark, table(benchmark, results[benchmark]))
    text = replace_block(text, "missed", missed_targets(publish(results)))
    return replace_block(text, "sources", sources(text, results))


def shown_overhead(added: float) -> str:
    return f"Under {RESOLUTION:.0%}" if added < RESOLUTION else f"{added:.0%}"


def paying_row(label: str, added: float) -> str:
    gpus = smallest_paying_gpus(max(added, RESOLUTION))
    if gpus is None:
        size = f"Never, up to {MAX_GPUS:,} GPUs"
    else:
        size = f"{float(f'{gpus:.2g}'):,.0f} GPUs{' or fewer' if added < RESOLUTION else ''}"
    return f"| {label} | {shown_overhead(added)} | {size} |"


def update_readme(text: str, results: dict[str, dict[str, Any]]) -> str:
    if "peers" in results:
        rows = [row(label, template, results["peers"]) for label, template in HEADLINES.items()]
        text = replace_block(text, "figures", "\n".join([*README_HEADER, *rows]))
    if "gpu" in results:
        rows = [
            paying_row(label, results["gpu"]["figures"][f"{job}_added"]) for label, job in GPU_JOBS.items()
        ]
        text = replace_block(text, "overhead", "\n".join([*PAYING_HEADER, *rows]))
    return text


def update_summary(text: str, results: dict[str, dict[str, Any]]) -> str:
    if "gpu" not in results:
        return text
    figures = results["gpu"]["figures"]
    rows = [("Job and step", "Overhead", *GPU_COLUMNS)]
    for label, job in GPU_JOBS.items():
        cells = (filled(template.replace("JOB", job), figures) or "–" for template in GPU_COLUMNS.values())
        rows.append((label, shown_overhead(figures[f"{job}_added"]), *cells))
    header, *lines = (f"| {' | '.join(cells)} |" for cells in rows)
    sentences = filter(None, (filled(template, figures) for template in GPU_SENTENCES))
    block = [header, "|---" * len(rows[0]) + "|", *lines, "", *sentences]
    return replace_block(text, "gpu", "\n".join(block))


def update_cost_defaults(source: str, results: dict[str, dict[str, Any]]) -> str:
    """Set the constants of `keepstep cost`. Raises SystemExit if one of their figures would be unpublished."""
    constants = {"GPU": json.dumps(results["gpu"]["versions"]["gpu"])} if "gpu" in results else {}
    for benchmark in results.keys() & COST_FIGURES.keys():
        for figure in COST_FIGURES[benchmark]:
            if (value := results[benchmark]["figures"].get(figure)) is None:
                raise SystemExit(f"keepstep cost needs the figure {figure}: run all parts of {benchmark}.py")
            constants[figure.upper()] = f"{value:.4g}"
    for constant, text in constants.items():
        source = re.sub(rf"^{constant} = .*$", f"{constant} = {text}", source, flags=re.MULTILINE)
    return source


def why_unpublishable(gpu: dict[str, Any]) -> str | None:
    """Say why a result of gpu.py cannot replace the published one."""
    versions = gpu["versions"]
    if versions.get("devices") != "real":
        return "is from the CUDA stub, whose times mean nothing"
    if versions.get("run") != "full":
        return "is from a quick run"
    if versions.get("transformers") == "not installed":
        return "has the times of a stand-in for the Llama: install transformers"
    if missing := [name for name in budgets.REQUIRED_FIGURES["gpu"] if name not in gpu["figures"]]:
        return f"lacks {', '.join(missing)}"
    return None


def main(folder: Path) -> None:
    names = sorted({*TABLES, "peers", "gpu"})
    paths = [folder / f"{name}.json" for name in names]
    results = {path.stem: json.loads(path.read_text()) for path in paths if path.exists()}
    if not results:
        raise SystemExit(f"{folder} has no JSON file for {', '.join(names)}: run make bench first")
    if "gpu" in results and (reason := why_unpublishable(results["gpu"])):
        raise SystemExit(
            f"{folder / 'gpu.json'} {reason}. Remove it, or run benchmarks/gpu.py in full on a GPU"
        )
    updates = {
        RESULTS: update_results,
        README: update_readme,
        SUMMARY: update_summary,
        COST_DEFAULTS: update_cost_defaults,
    }
    texts = {path: update(path.read_text(encoding="utf-8"), results) for path, update in updates.items()}
    for path, text in texts.items():
        path.write_text(text, encoding="utf-8")
    budgets.PUBLISHED.write_text(json.dumps(publish(results), indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        raise SystemExit("usage: python benchmarks/fill_readme.py FOLDER_WITH_JSON")
    main(Path(sys.argv[1]))
