"""Like `mirrored_shard.py`, for the model of `keepstep doctor --gpu`. Part of doctor_cost.py, on the CUDA stub."""

from __future__ import annotations

import functools
import json
import sys
from pathlib import Path

import torch

from benchmarks.doctor_cost import DDP
from benchmarks.support.kernel_costs import BYTES_PER_S
from benchmarks.workloads.mirrored_shard import MirroredModel, mirror_figures, start_meter
from keepstep.model_aware.doctor_workload import LAYERS, width_for
from keepstep.tools.doctor.gpu.gpu_plan import STATE_MB


def main(steps: int, output: Path) -> None:
    """Split the time that the mirror adds into a part that grows with its traffic, and one that does not."""
    meter = start_meter()
    width = width_for(STATE_MB)
    model = MirroredModel(
        modules=[[(width, width), (width,)]] * LAYERS,
        compute_s=DDP.device_s,
        is_sharded=True,
        optimizer=functools.partial(torch.optim.AdamW, fused=True),
    )
    figures = {}
    for prefix, is_transparent in (("", True), ("aware_", False)):
        shard = mirror_figures(meter, model, steps, is_transparent=is_transparent)
        memory_ms = 1e12 * shard["mirror_gb"] / BYTES_PER_S
        figures[f"{prefix}mirror_host_ms"] = shard["lost_ms"] - memory_ms
        if is_transparent:
            figures["mirror_kernels_ms_per_gb"] = memory_ms / shard["sent_gb"]
    output.write_text(json.dumps(figures, indent=2))


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]))
