"""The variables with which several ranks train on one GPU, under Keepstep's agent or under torchrun.

NCCL rejects two ranks on one GPU of one host. So each slot claims to be a host of its own, and NCCL connects the
ranks through the network. CUDA lists no GPU twice, so each worker sees only its own, as `cuda:0`.

As a program, `python -m keepstep.platforms.gpu_sharing GPUS COMMAND...` sets the variables of one of torchrun's workers,
and then becomes its command.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Mapping, Sequence

from keepstep.core.devices import visible_devices
from keepstep.core.text import counted

# The number of GPUs over which each node spreads its slots. It is set only if they are shared.
SHARED_GPUS_VARIABLE = "KEEPSTEP_SHARED_GPUS"
LIMITS = "A shared GPU cannot show NVLink, NVLS, the summation order or real communication times."


def must_share(workers: int, gpus: int) -> bool:
    """Return whether this many ranks and spares can train on this many GPUs only by sharing them."""
    return 0 < gpus < workers


def describe_sharing(workers: str, gpus: int) -> str:
    """Return the console's sentence about `workers`, such as "2 ranks", that share GPUs."""
    return f"{workers} share {counted(gpus, 'GPU')}, each with LOCAL_RANK=0."


def slot_variables(environ: Mapping[str, str], slot: int, gpus: int, launcher_pid: int) -> dict[str, str]:
    """Return the variables that put a slot's worker on one of the first `gpus` that `environ` shows."""
    devices = visible_devices(environ.get("CUDA_VISIBLE_DEVICES")) or tuple(map(str, range(gpus)))
    return {
        "LOCAL_RANK": "0",
        "CUDA_VISIBLE_DEVICES": devices[slot % min(gpus, len(devices))],
        "NCCL_HOSTID": f"{socket.gethostname()}-{launcher_pid}-{slot}",
        # Otherwise NCCL would connect these hosts through NVLink, where the GPUs are part of a fabric.
        "NCCL_MNNVL_ENABLE": "0",
    }


def loopback_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that keep the traffic of shared GPUs on their machine, unless the user has set them."""
    defaults = {"NCCL_SOCKET_IFNAME": "lo", "NCCL_NET": "Socket"}
    return {name: environ.get(name, value) for name, value in defaults.items()}


def torchrun_arguments(gpus: int, command: Sequence[str]) -> list[str]:
    """Return torchrun's last arguments for workers that share `gpus` and run `command`, a program with its arguments."""
    return ["--no-python", sys.executable, "-m", "keepstep.platforms.gpu_sharing", str(gpus), *command]


def main() -> None:
    gpus, *command = sys.argv[1:]
    variables = slot_variables(os.environ, int(os.environ["LOCAL_RANK"]), int(gpus), os.getppid())
    if os.environ["GROUP_WORLD_SIZE"] == "1":
        variables |= loopback_variables(os.environ)
    os.execvpe(command[0], command, os.environ | variables)


if __name__ == "__main__":
    main()
