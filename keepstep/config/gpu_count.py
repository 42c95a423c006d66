"""Count the GPUs that workers can use, and share them or warn when a node has more slots than that."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path

from keepstep.core.devices import OTHER_VENDORS_DEVICES
from keepstep.core.launch import VIRTUAL_RANK_VARIABLE
from keepstep.core.text import counted
from keepstep.errors import UsageError
from keepstep.inputs.messages import warn
from keepstep.platforms.gpu_sharing import SHARED_GPUS_VARIABLE, loopback_variables, must_share

DEV = Path("/dev")
DRIVER = "libcuda.so.1"
TIMEOUT_S = 60.0
_NO_GPU = (34, 100)  # CUDA_ERROR_STUB_LIBRARY, CUDA_ERROR_NO_DEVICE
_QUERY = f"""
import ctypes
driver, count = ctypes.CDLL({DRIVER!r}), ctypes.c_int()
print(driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count)), count.value)
"""


def visible_gpus() -> int:
    """Ask the driver, which accounts for CUDA_VISIBLE_DEVICES, device cgroups and MIG.

    The query runs in a subprocess, because it keeps the GPUs open and can hang on a faulty one.

    Raises:
        UsageError: If the driver is installed but does not work.
    """
    try:
        ctypes.CDLL(DRIVER)
    except OSError:
        return 0
    try:
        output = subprocess.check_output([sys.executable, "-I", "-S", "-c", _QUERY], timeout=TIMEOUT_S)
        status, count = map(int, output.split()[-2:])
    except (OSError, ValueError, subprocess.SubprocessError):
        raise UsageError("the NVIDIA driver did not answer: check nvidia-smi") from None
    if status and status not in _NO_GPU:
        raise UsageError(f"the NVIDIA driver failed with CUDA error {status}: check nvidia-smi")
    return count


def ranks_for(choice: str) -> int:
    """Return the ranks of `--nproc-per-node` cpu, gpu or auto.

    Raises:
        ValueError: If the choice is gpu, and none is visible.
    """
    cpus = len(os.sched_getaffinity(0))
    if choice == "cpu":
        return cpus
    if gpus := visible_gpus():
        return gpus
    device = next((path for pattern in OTHER_VENDORS_DEVICES for path in DEV.glob(pattern)), None)
    advice = f". Keepstep cannot count the accelerators behind {device}: give their number" if device else ""
    if choice == "gpu":
        raise ValueError(f"is gpu, but no NVIDIA GPU is visible on this machine{advice}")
    if advice:
        _warn_once(f"--nproc-per-node auto starts {counted(cpus, 'rank')}, one for each CPU{advice}, or cpu")
    return cpus


@functools.cache
def _warn_once(message: str) -> None:
    """A command may parse its settings several times."""
    warn(message)


def sharing_variables(slots: int, environ: Mapping[str, str], *, is_alone: bool) -> dict[str, str]:
    """Return the workers' variables for `--share-gpus`, which has no effect with enough GPUs or with none.

    The first node decides for all, because a replacement must find its tensors' device under the same index.

    Raises:
        UsageError: If the driver is installed but does not work.
    """
    gpus = visible_gpus()
    if not must_share(slots, gpus):
        return {}
    variables = {SHARED_GPUS_VARIABLE: str(gpus), VIRTUAL_RANK_VARIABLE: "1"}
    return variables | loopback_variables(environ) if is_alone else variables


def warn_of_shortage(slots: int, log_line: Callable[[str, str], None], *, may_share: bool) -> None:
    """Check in the background, since the driver can take seconds. Not an error: the job may train on the CPU."""

    def check() -> None:
        with contextlib.suppress(UsageError):  # workers that need the driver report its failure
            if must_share(slots, gpus := visible_gpus()):
                log_line(
                    f"this node has {slots} slots but {counted(gpus, 'visible GPU')}. In a GPU job, each rank "
                    "and each spare needs its own GPU: lower --nproc-per-node, --spares or --slots, or add a "
                    "--spare-node. To try the job on shared GPUs, use keepstep run --share-gpus. To train on "
                    "the CPU, set CUDA_VISIBLE_DEVICES to an empty value.",
                    "warning",
                )

    if slots > 1 and not may_share:
        threading.Thread(target=check, name="keepstep-gpu-count", daemon=True).start()
