"""What the figures may come to: a whole run that misses one of these, or lacks one, ends non-zero and names each.

It measures nothing. Quick runs only say so: they are short, and their machines are noisy.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass

import psutil

QUICK_S = 50.0  # a quick run ends within this
FINISH_RATIO = 1.10  # of the plain run's time, at most, in spite of the faults
FASTER = {"torchft": 4, "torchrun": 20}  # recovery, at least


@dataclass(frozen=True, slots=True)
class Budget:
    """`most` and `least` of one figure; `of`: of how much of another one."""

    figure: str
    most: float = math.inf
    least: float = -math.inf
    of: str = ""

    def missed(self, figures: Mapping[str, float]) -> str:
        """In words, how; "" when it is kept, or when what it speaks of was not measured."""
        value, unit = figures.get(self.figure), figures.get(self.of) if self.of else 1.0
        if value is None or unit is None or self.least * unit <= value <= self.most * unit:
            return ""
        word, limit = ("most", self.most) if value > self.most * unit else ("least", self.least)
        other = f" × {self.of} ({unit:.4g})" if self.of else ""
        return f"{self.figure} {value:.4g}, at {word} {limit:.4g}{other}"


BUDGETS = (
    # recovery.py
    Budget("ddp3_hot_kill_s", most=0.25),
    Budget("hsdp4_hot_kill_s", most=0.40),
    Budget("ddp3_warm_kill_s", most=1.5),
    Budget("ddp3_stop_s", most=2.0),
    Budget("node_loss_max_s", most=2.0),
    Budget("node_cut_max_s", most=2.0),
    Budget("node_cut_from_max_s", most=2.0),
    Budget("node_cut_to_max_s", most=2.0),
    Budget("identical_runs", least=1.0, of="runs"),
    Budget("committed_steps_lost", most=0.0),
    Budget("recomputed_max", most=1.0),
    # overhead.py
    Budget("ratio_0p8m", most=1.05),
    Budget("ratio_16m", most=1.02),
    # transfer.py
    Budget("fraction_of_tcp", least=0.6),
    Budget("extra_memory_fraction", most=0.1),
    # cuda_path.py
    Budget("host_waits_per_step", most=0.0),
    Budget("host_copies_per_step", most=2.0),
    Budget("transfer_host_mb", most=256.0),
    # control.py
    Budget("decision_p99_s", most=0.25),
    Budget("cpu_share", most=0.5),
    Budget("core_decision_s", most=0.010),
    Budget("month_wall_s", most=300.0),
    Budget("month_memory_gb", most=4.0),
    # peers.py
    Budget("finish_ratio_keepstep", most=FINISH_RATIO),
    *(Budget("keepstep_s", most=1 / factor, of=f"{system}_s") for system, factor in FASTER.items()),
)

# Without these a whole run of the benchmark has not answered what it is asked.
PROMISED = {
    "recovery": (
        *("ddp3_hot_kill_s", "hsdp4_hot_kill_s", "ddp3_warm_kill_s", "ddp3_stop_s", "node_loss_s"),
        *("runs", "identical_runs", "committed_steps_lost", "recomputed_max"),
    ),
    "overhead": ("ratio_0p8m", "ratio_16m"),
    "transfer": ("fraction_of_tcp", "extra_memory_fraction"),
    "cuda_path": ("host_waits_per_step", "host_copies_per_step", "transfer_host_mb"),
    "control": ("decision_p99_s", "cpu_share", "core_decision_s", "month_wall_s", "month_memory_gb"),
    "peers": (
        *("keepstep_s", "torchft_s", "torchrun_s"),
        *("finish_ratio_keepstep", "finish_ratio_torchft", "finish_ratio_torchrun"),
    ),
}


def hold(figures: Mapping[str, float], *, quick: bool, benchmark: str = "") -> None:
    """Say which budgets were missed. Raises SystemExit then, unless the run was a quick one; that also says if it was slow.

    `benchmark`: a whole run must have all that this one promises; "" when only a part of it ran.
    """
    promised = () if quick else PROMISED.get(benchmark, ())
    found = {
        "over budget": "; ".join(text for budget in BUDGETS if (text := budget.missed(figures))),
        "not measured": ", ".join(name for name in promised if name not in figures),
    }
    said = "; ".join(f"{what}: {which}" for what, which in found.items() if which)
    if said and not quick:
        raise SystemExit(said)
    if said:
        print(f"{said} (a quick run, so it fails nothing)")
    took_s = time.time() - psutil.Process().create_time()
    if quick and took_s > QUICK_S:
        print(f"too slow for a quick run: {took_s:.0f} s, at most {QUICK_S:.0f}")
