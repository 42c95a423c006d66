"""Describe a node for the archive of the GPU test: its software and allocation once, and its state after each job."""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import os
import platform
import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from keepstep import __version__
from keepstep.inputs.redaction import Redactor
from keepstep.system.cgroups import own_cgroups

COMMANDS_S = 20.0

Wait = Callable[[Callable[[], object], float], bool]  # takes a condition and a timeout

# `nvidia-smi -q` has the state of the NVLink fabric, and the recovery action that the driver asks for.
_STATE_COMMANDS = {
    "gpus.txt": ("nvidia-smi", "-q"),
    "nvlink-status.txt": ("nvidia-smi", "nvlink", "--status"),
    "nvlink-errors.txt": ("nvidia-smi", "nvlink", "--errorcounters"),
}
_SETUP_COMMANDS = {
    "topology.txt": ("nvidia-smi", "topo", "-m"),
    "rdma.txt": ("ibv_devinfo",),
    "cpus.txt": ("lscpu",),
    "limits.txt": ("cat", "/proc/self/limits", "/proc/meminfo"),
    "nccl.conf.txt": ("cat", "/etc/nccl.conf"),
}
# Slurm's other variables can hold credentials, such as SLURM_JWT and SLURM_EXPORT_ENV.
_VARIABLES = re.compile(
    r"(NCCL|TORCH|PYTORCH|CUDA|CUBLAS|NVIDIA|GLOO|UCX|FI|OFI|LD|OMP)_"
    r"|SLURM_(?!SPANK)\w*(CPU|GPU|MEM|TRES|THREAD|HINT|TASK|NODE|PARTITION|JOB_ID|STEP_ID)"
)
_PACKAGES = re.compile(r"torch|nvidia|nccl|cuda|triton|transformer.engine|numpy", re.IGNORECASE)
# The limits of each controller, and how often they were hit. A folder has the names of one version.
_CGROUP_FILES = {
    "cpu": ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us", "cpu.stat"),
    "cpuset": ("cpuset.cpus.effective", "cpuset.mems.effective", "cpuset.cpus", "cpuset.mems"),
    "memory": (
        *("memory.max", "memory.high", "memory.swap.max", "memory.peak", "memory.events"),
        *("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", "memory.max_usage_in_bytes"),
        "memory.oom_control",
    ),
    "pids": ("pids.max", "pids.events"),
}


def describe_machine(folder: Path, redactor: Redactor, wait: Wait) -> None:
    """Write this machine's versions, variables, topology and state into `folder`. Raises OSError, and what `wait` does."""
    folder.mkdir(exist_ok=True)
    packages = (package.metadata for package in importlib.metadata.distributions())
    versions = {
        "keepstep": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
        "host": platform.node(),
        "uid": os.geteuid(),
        "packages": {row["Name"]: row["Version"] for row in packages if _PACKAGES.search(row["Name"] or "")},
    }
    (folder / "versions.json").write_text(json.dumps(versions, indent=1))
    variables = [f"{name}={value}\n" for name, value in sorted(os.environ.items()) if _VARIABLES.match(name)]
    (folder / "variables.txt").write_bytes(redactor.clean(os.fsencode("".join(variables))))
    (folder / "allocation.json").write_text(json.dumps(allocation(), indent=1))
    _run_commands(folder, _STATE_COMMANDS | _SETUP_COMMANDS, wait)


def describe_state(folder: Path, wait: Wait) -> None:
    """Write the state of the GPUs and the cgroups into the new `folder`. Raises OSError."""
    folder.mkdir()
    (folder / "allocation.json").write_text(json.dumps(allocation(), indent=1))
    _run_commands(folder, _STATE_COMMANDS, wait)


def allocation(root: Path = Path("/")) -> dict[str, object]:
    """Return the CPUs that this process may run on, and the files of its cgroups by path."""
    files = {}
    for controller, names in _CGROUP_FILES.items():
        for cgroup in own_cgroups(controller, root):
            for path in (cgroup.folder / name for name in names):
                with contextlib.suppress(OSError):
                    files[f"/{path.relative_to(root)}"] = path.read_text().strip()
    return {"affinity": sorted(os.sched_getaffinity(0)), "cgroups": files}


def usable_cpus(root: Path = Path("/")) -> float:
    """Return the number of CPUs that the affinity and the quotas of the cgroups allow."""
    cpus = float(len(os.sched_getaffinity(0)))
    for cgroup in own_cgroups("cpu", root):
        names = ("cpu.max",) if cgroup.is_v2 else ("cpu.cfs_quota_us", "cpu.cfs_period_us")
        with contextlib.suppress(OSError, ValueError):  # not mounted here, or "max"
            text = " ".join((cgroup.folder / name).read_text() for name in names)
            quota_us, period_us = map(int, text.split())
            if quota_us > 0:
                cpus = min(cpus, quota_us / period_us)
    return cpus


def _run_commands(folder: Path, commands: Mapping[str, Sequence[str]], wait: Wait) -> None:
    children = {}
    try:
        for name, command in commands.items():
            with (folder / name).open("w") as out:
                try:
                    children[name] = subprocess.Popen(
                        command, stdin=subprocess.DEVNULL, stdout=out, stderr=out
                    )
                except OSError as error:
                    out.write(f"cannot run {command[0]}: {error.strerror}\n")
        wait(lambda: all(child.poll() is not None for child in children.values()), COMMANDS_S)
    finally:
        for name, child in children.items():
            if child.poll() is None:
                child.kill()  # without a wait, because a faulty driver can keep it from exiting
                with (folder / name).open("a") as out:
                    out.write("\nThe command did not finish.\n")
