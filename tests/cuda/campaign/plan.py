"""Draw the jobs and faults of the GPU profile from a seed. This module starts and kills nothing."""

from __future__ import annotations

import csv
import random
from dataclasses import dataclass
from itertools import product

from tests.support.lanes import ROOT

NODES = 2
RANKS_PER_NODE = 2
RANKS = NODES * RANKS_PER_NODE
STEPS_PER_EPOCH = 6  # of the plain loop
JOBS = list(product(("own_loop", "with_trainer", "with_lightning"), ("ddp", "fsdp", "hsdp")))

# The campaign delivers these four itself. Each other form is a function in forms.py.
LOST_NODE = "lost_node"
LOST_IN_COLLECTIVE = "node_lost_in_collective"  # the other form mostly falls into the pause between steps
NVLINK = "nvlink_error"  # on all ranks of a node
WITH_BLOCKED_PEER = "error_with_blocked_peer"

KILL_IN_TRANSFER = "kill_in_transfer"
DEATHS = (KILL_IN_TRANSFER, "segmentation_fault")  # the forms in which a rank sends itself a fatal signal

_MEMORY_ERRORS = (
    "ecc_error_anywhere",
    "ecc_error_in_collective",
    "triton_error",
    "wrapped_error",
    "broken_gpu",
)
FORMS = {
    "GPU": (
        "launch_failure",
        "driver_error",
        "cublas_error",
        "stuck_kernel",
        "broken_gpu",
        NVLINK,
        WITH_BLOCKED_PEER,
    ),
    "HBM": _MEMORY_ERRORS,
    "SRAM": _MEMORY_ERRORS,
    "GSP": ("stuck_kernel", "launch_failure"),
    "thermal": ("broken_gpu",),
    # The trace has only corruptions that interrupted the job. One that merely changes a result is not recovered.
    "silent corruption": ("device_assert",),
    "watchdog": ("stuck_kernel", "stuck_collective"),
    "network": ("nccl_error", "nccl_error", "stuck_collective"),
    "NIC": (LOST_NODE, "nccl_error"),
    "maintenance": (LOST_NODE,),
    "software": (*DEATHS, KILL_IN_TRANSFER, "killed_loader_worker", "lost_file_system"),
    "others": ("lost_file_system", "disk_error"),
}


@dataclass(frozen=True)
class GpuFault:
    """A fault of `rank` or its node, in the forward or the backward pass."""

    cause: str
    form: str
    rank: int
    place: str = "forward"

    def __str__(self) -> str:
        return f"{self.cause}: {self.form} in rank {self.rank}, {self.place}"


@dataclass(frozen=True)
class GpuJobPlan:
    script: str
    parallel: str
    faults: tuple[GpuFault, ...]

    def __str__(self) -> str:
        return f"{self.script}, {self.parallel}"


def draw(seed: int, number: int, rounds: int) -> GpuJobPlan:
    """Return job `number` of a seed. Nine consecutive jobs cover every script and parallelism."""
    choice = random.Random(f"{seed}/{number}")
    with (ROOT / "keepstep/sim/traces/llama3.csv").open() as trace:
        causes = [row["cause"] for row in csv.DictReader(trace)]
    faults = tuple(
        GpuFault(
            cause,
            choice.choice(FORMS[cause]),
            choice.randrange(RANKS),
            choice.choice(("forward", "backward")),
        )
        for cause in choice.choices(causes, k=rounds)
    )
    return GpuJobPlan(*JOBS[number % len(JOBS)], faults)


def draw_megatron(seed: int, number: int, rounds: int) -> GpuJobPlan:
    """Like `draw`, for the job that needs the earlier PyTorch.

    Its first fault takes the survivors' mirrors, so they must read their GPUs behind a blocked collective.
    """
    first = GpuFault("maintenance", LOST_IN_COLLECTIVE, seed % RANKS, "backward")
    others = draw(seed, len(JOBS) + number, rounds - 1).faults
    return GpuJobPlan("with_megatron", "tensor", (first, *others))
