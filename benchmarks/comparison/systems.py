"""The compared systems, each with its single configuration, and the faults that they are given."""

from __future__ import annotations

import signal
from dataclasses import replace

from benchmarks.comparison.runs import TIMEOUT_S, Fault, System
from benchmarks.comparison.shape import LONG_BATCH

SAVE_EVERY = 10  # steps between two checkpoints
# On average the faults fall half an interval after a checkpoint, as random faults would.
FAULTS = (
    Fault(step=76, rank=1, signal=signal.SIGKILL),
    Fault(step=105, rank=0, signal=signal.SIGABRT),  # as in a C++ abort, such as NCCL's watchdog
    Fault(step=194, rank=2, signal=signal.SIGSTOP),
)
KEEPSTEP_HANG = "as long as a recovery, and at least 3 s, for a stopped process (default)"
TORCHFT_HANG = "1 s for collectives and heartbeats"
# A step may include the wait for rank 0's checkpoint, and a false alarm would cost a restart.
NVRX_TIMEOUT_S = 2

# In table order. If a rank dies mid-message, two survivors can wait for each other until PEERS_TIMEOUT_S expires.
SYSTEMS = (
    System(name="plain", title="plain DDP, no faults", script="train_plain.py", faults=False),
    System(
        name="keepstep",
        title="Keepstep, model-aware",
        script="train_keepstep.py",
        how="keepstep",
        spares=1,
        hang_timeout=KEEPSTEP_HANG,
    ),
    System(
        name="keepstep-transparent",
        title="Keepstep, transparent",
        script="train_plain.py",
        how="keepstep",
        spares=1,
        hang_timeout=KEEPSTEP_HANG,
    ),
    System(
        name="torchrun",
        title="torchrun with checkpoints",
        script="train_checkpoint.py",
        environment={"PEERS_SAVE_EVERY": str(SAVE_EVERY)},
        hang_timeout=f"{TIMEOUT_S:.0f} s for collectives, then 30 s until SIGKILL",
    ),
    System(
        name="torchft",
        title="torchft with a spare",
        script="train_torchft.py",
        how="torchft",
        peer=True,
        spares=1,
        environment={"PEERS_TIMEOUT_S": "1", "PEERS_REPLICAS": "3", "PEERS_MODE": "FIXED_WITH_SPARES"},
        hang_timeout=TORCHFT_HANG,
    ),
    System(
        name="torchft-shrinking",
        title="torchft without a spare",
        script="train_torchft.py",
        how="torchft",
        peer=True,
        environment={"PEERS_TIMEOUT_S": "1", "PEERS_REPLICAS": "2", "PEERS_MODE": "DYNAMIC"},
        hang_timeout=TORCHFT_HANG,
    ),
    System(
        name="nvrx",
        title="NVRx in-job restart",
        script="train_nvrx.py",
        how="nvrx",
        peer=True,
        environment={"PEERS_SAVE_EVERY": str(SAVE_EVERY), "PEERS_TIMEOUT_S": str(NVRX_TIMEOUT_S)},
        hang_timeout=f"{NVRX_TIMEOUT_S} s for a step",
    ),
)

# The workload with steps of about a second. Its checkpoints are about as many seconds apart as those above, and its
# faults follow one by 1, 2 and 0 finished steps. A collective may wait for a slower rank for over a step.
LONG_SAVE_EVERY = 3
LONG_TIMEOUT_S = 3
LONG_NVRX_TIMEOUT_S = LONG_TIMEOUT_S + 1  # NVRx times the step's computation too
LONG_FAULTS = tuple(replace(fault, step=step) for fault, step in zip(FAULTS, (15, 25, 38), strict=True))


def _with_long_steps(name: str, **variables: str) -> System:
    [system] = [system for system in SYSTEMS if system.name == name]
    environment = {**system.environment, **variables, "PEERS_BATCH": str(LONG_BATCH)}
    return replace(system, environment=environment, steady_steps=2 * LONG_SAVE_EVERY)


LONG_SYSTEMS = (
    _with_long_steps("plain"),
    _with_long_steps("keepstep-transparent"),
    replace(
        _with_long_steps("torchft", PEERS_TIMEOUT_S=str(LONG_TIMEOUT_S)),
        hang_timeout=f"{LONG_TIMEOUT_S} s for collectives, 1 s for heartbeats",
    ),
    replace(
        _with_long_steps(
            "nvrx", PEERS_TIMEOUT_S=str(LONG_NVRX_TIMEOUT_S), PEERS_SAVE_EVERY=str(LONG_SAVE_EVERY)
        ),
        hang_timeout=f"{LONG_NVRX_TIMEOUT_S} s for a step",
    ),
)
