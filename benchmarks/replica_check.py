"""Share of the step time that the periodic replica comparison takes, with default flags.

Two ranks train the models of overhead.py under `keepstep run`. Rank 0 times every call into the replica checker over
whole comparison periods and divides the sum by the duration of those steps.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.overhead import RANKS, SETTINGS, SIZES
from benchmarks.support.common import Options, start, table, write_results

WARM_UP_STEPS = 30
PERIOD_STEPS = 100


def train(width: int, layers: int, steps: int, result: Path) -> None:
    """Run in each worker. Rank 0 writes the mean step time and check time to `result`."""
    import gc

    import torch

    import keepstep
    from benchmarks.workloads.overhead_job import BATCH, INPUTS, OUTPUTS, build
    from keepstep.model_aware.replicas.checker import ReplicaChecker

    gc.freeze()
    gc.enable()
    spent_s: list[float] = []

    def timed(method: Callable[[ReplicaChecker], None]) -> Callable[[ReplicaChecker], None]:
        def call(checker: ReplicaChecker) -> None:
            began_s = time.perf_counter()
            method(checker)
            spent_s.append(time.perf_counter() - began_s)

        return call

    for name in ("at_boundary", "at_barrier"):
        setattr(ReplicaChecker, name, timed(getattr(ReplicaChecker, name)))
    run = keepstep.init()
    model = torch.nn.parallel.DistributedDataParallel(build(width, layers))
    optimizer = torch.optim.AdamW(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=WARM_UP_STEPS + steps):
        if step.number == WARM_UP_STEPS:
            spent_s.clear()
            began_s = time.perf_counter()
        with step:
            x = torch.randn(BATCH, INPUTS)
            (model(x) - torch.sin(2 * x[:, :OUTPUTS])).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    if run.rank == 0:
        result.write_text(f"{(time.perf_counter() - began_s) / steps} {sum(spent_s) / steps}")


def main(options: Options) -> None:
    rows, figures = [], {}
    steps = PERIOD_STEPS * (1 if options.quick else 4)
    for size in SIZES:
        print(f"training {size.parameters} parameters for {steps} steps", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            result = Path(folder, "result")
            launch = ["run", "--nproc-per-node", RANKS, "--spares", 0, "--log-dir", Path(folder, "run")]
            command = [
                sys.executable,
                "-m",
                "keepstep",
                *launch,
                __file__,
                size.width,
                size.layers,
                steps,
                result,
            ]
            subprocess.run(list(map(str, command)), env=os.environ | SETTINGS, check=True, timeout=900)
            step_s, check_s = map(float, result.read_text().split())
        figures[f"check_share_{size.figure}"] = check_s / step_s
        rows.append((size.parameters, 1000 * step_s, 1000 * check_s, 100 * check_s / step_s))
    print(table(("parameters", "step ms", "check ms", "percent"), rows))
    write_results(options, figures)


if __name__ == "__main__":
    if "KEEPSTEP_SOCKET" in os.environ:
        train(int(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), Path(sys.argv[4]))
    else:
        start(main, __doc__)
