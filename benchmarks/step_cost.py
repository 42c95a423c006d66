"""The time that Keepstep would add to a healthy step on GPUs, modelled from real host work. It needs no GPU.

A real GPU loses far more time than this model says, so its times are not published. See gpu.py.

Narrow models train on two CPU ranks under torchrun and in both modes, and their launch times feed a simulated queue
of kernels. The part `shard` runs mirrors on the CUDA stub, with the tensor sizes of a 7B model's shard, and of two
DDP jobs whose replicas share one. benchmarks/README.md has the method. A full run takes about 7 minutes on two cores, and a quick one about 2.

`--only PART...` runs some of vision, llama_ddp, llama_fsdp and shard. `fsdp_7b_modelled_added` needs the last two.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
import tempfile
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, schedule_equally, start, table, write_results
from benchmarks.support.on_stub import run_on_stub
from benchmarks.support.queued_jobs import QueuedWorkload, queued_figures

# A turn of 25 steps has one replica comparison.
WORKLOADS = (
    QueuedWorkload(
        name="vision", device_s=0.1, turn_steps=25, warm_up_turns=2, timed_turns=16, has_control=True
    ),
    QueuedWorkload(name="llama_ddp", device_s=1.0, turn_steps=25, warm_up_turns=2, timed_turns=8),
    QueuedWorkload(name="llama_fsdp", device_s=1.0, turn_steps=25, warm_up_turns=1, timed_turns=5),
)
PARTS = (*(workload.name for workload in WORKLOADS), "shard")
SHARD_STEPS = 64  # one of them tries the mirror's replay
QUICK_SHARD_STEPS = 8


def shortened(workload: QueuedWorkload) -> QueuedWorkload:
    """Return the workload of a quick run. The control job needs a turn with its stall, and one without."""
    if workload.has_control:
        return replace(workload, warm_up_turns=1, timed_turns=4)
    return replace(workload, turn_steps=17, warm_up_turns=1, timed_turns=1)


def shard_figures(folder: Path, steps: int) -> dict[str, float]:
    print(f"counting {steps} steps of each mirror on the CUDA stub", flush=True)
    result = folder / "shard.json"
    run_on_stub("benchmarks.workloads.mirrored_shard", str(steps), str(result))
    return dict(json.loads(result.read_text()))


def combined_figures(figures: Mapping[str, float]) -> dict[str, float]:
    """Return the figures that follow from several parts, as far as those have run."""
    combined = {}
    if "llama_fsdp_modelled_added" in figures and "shard_lost_ms" in figures:
        step_ms = 1000 * figures["llama_fsdp_step_s"]
        for mode in ("", "aware_"):
            # The sum gives no credit for host work of one part that the other's kernels would hide.
            mirror_added = figures[f"shard_{mode}lost_ms"] / step_ms
            combined[f"fsdp_7b_{mode}modelled_added"] = (
                figures[f"llama_fsdp_{mode}modelled_added"] + mirror_added
            )
            combined[f"fsdp_7b_{mode}slowest_ms"] = max(
                figures[f"llama_fsdp_{mode}slowest_ms"] + figures[f"shard_{mode}lost_ms"],
                figures[f"llama_fsdp_{mode}modelled_added"] * step_ms
                + figures[f"shard_{mode}slowest_lost_ms"],
            )
    measured = [workload.name for workload in WORKLOADS if f"{workload.name}_modelled_added" in figures]
    collections = [
        (figures[f"{name}_full_collections"], figures[f"{name}_torchrun_full_collections"])
        for name in measured
    ]
    # Under torchrun, a job may promote no object at all. So the jobs' rates are added before they are divided.
    protected, plain = map(math.fsum, zip(*collections, strict=True)) if measured else (0.0, 0.0)
    if not plain and len(measured) == len(WORKLOADS):
        # Python 3.13 and later collect less often. The rate that one collection of the middle generation in each job
        # would give is above torchrun's, so the ratio is then a lower bound.
        plain = math.fsum(figures[f"{name}_detectable_full_collections"] for name in measured)
    if plain:
        combined["full_collections_ratio"] = protected / plain
    if measured:
        combined["status_error"] = max(
            abs(figures[f"{name}_status_added"] / figures[f"{name}_modelled_added"] - 1) for name in measured
        )
    return combined


def main(options: Options, parts: Collection[str]) -> None:
    schedule_equally()
    os.environ["OMP_NUM_THREADS"] = "1"
    figures: dict[str, float] = {}
    with tempfile.TemporaryDirectory() as name:
        for workload in WORKLOADS:
            if workload.name in parts:
                figures |= queued_figures(Path(name), shortened(workload) if options.quick else workload)
        if "shard" in parts:
            figures |= shard_figures(Path(name), QUICK_SHARD_STEPS if options.quick else SHARD_STEPS)
    figures |= combined_figures(figures)
    print(table(("figure", "value"), list(figures.items())))
    write_results(options, figures, packages=("transformers",), partial=set(parts) != set(PARTS))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    selection, sys.argv[1:] = parser.parse_known_args()
    start(lambda options: main(options, selection.only), __doc__)
