"""Compile the stub against the installed PyTorch, and provide the environment variables that load it."""

from __future__ import annotations

import fcntl
import hashlib
import importlib.metadata
import os
import re
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
LIBRARY = "libcuda.so.1"
DEVICES = 8  # as in devices.cpp
CALLERS = ("libc10_cuda.so", "libtorch_cuda.so", "libtorch_python.so")
# NVIDIA's own implementations of these work without a GPU.
NOT_REPLACED = {"cudaGetErrorName", "cudaGetErrorString", "ncclGetErrorString", "ncclGetVersion"}
FLAGS = ("-std=c++20", "-O1", "-Wall", "-fwrapv", "-fPIC", "-shared", "-pthread", f"-Wl,-soname,{LIBRARY}")


def environment(messages: Path) -> dict[str, str]:
    """Variables that run a process and its children on the stub. Ranks exchange data in `messages`.

    Its folder `dev` stands for /dev. CUDA_STUB_MEMORY_BYTES sets the size of each GPU, by default 80 GiB.
    """
    library = build()
    (messages / "dev").mkdir(exist_ok=True)
    for name in ("ctl", *range(int(os.environ.get("CUDA_STUB_DEVICES", DEVICES)))):
        (messages / f"dev/nvidia{name}").touch()
    return {
        "CUDA_STUB_DIR": str(messages),
        "LD_PRELOAD": prepend("LD_PRELOAD", library),
        "LD_LIBRARY_PATH": prepend("LD_LIBRARY_PATH", library.parent),
        "PYTHONPATH": prepend("PYTHONPATH", HERE / "startup", ROOT),
    }


def prepend(variable: str, *paths: Path) -> str:
    """The value of a search path variable with `paths` in front."""
    return os.pathsep.join(filter(None, [*map(str, paths), os.environ.get(variable)]))


def build() -> Path:
    """Return the compiled library. It is cached in the virtual environment, by the content of its sources."""
    torch = importlib.metadata.distribution("torch")
    packages = Path(str(torch.locate_file("")))
    if not any(packages.glob("nvidia/*/include/crt")):
        raise RuntimeError("The stub needs a CUDA build of torch and the CUDA headers: run `make test-cuda`.")
    sources = sorted(HERE.glob("*.cpp"))
    inputs = b"".join(path.read_bytes() for path in (*sources, *sorted(HERE.glob("*.h")), Path(__file__)))
    folder = Path(sys.prefix, "cuda-stub", f"{torch.version}-{hashlib.sha256(inputs).hexdigest()[:12]}")
    folder.mkdir(parents=True, exist_ok=True)
    library, nvml = folder / LIBRARY, folder / "libnvidia-ml.so.1"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not nvml.exists():
            fallbacks = folder / "unsupported.cpp"
            fallbacks.write_text(_fallbacks(packages))
            headers = (*sorted(packages.glob("nvidia/*/include")), packages / "torch/include")
            includes = [f"-isystem{path}" for path in headers]
            subprocess.run(
                ["g++", *FLAGS, *includes, *sources, fallbacks, "-o", library], check=True, timeout=600
            )
            nvml.symlink_to(LIBRARY)
    return library


def _fallbacks(packages: Path) -> str:
    """Weak definitions of all that PyTorch imports, so that a function which the stub lacks fails by name."""
    callers = [packages / "torch/lib" / name for name in CALLERS]
    symbols = subprocess.check_output(["nm", "-D", "--undefined-only", *callers], text=True, timeout=60)
    lines = [f'extern "C" int stub_unsupported_{api}(const char*);' for api in ("cuda", "nccl")]
    lines += [
        f'extern "C" [[gnu::weak]] int {name}() {{ return stub_unsupported_{api}(__func__); }}'
        for name, api in sorted(set(re.findall(r" U ((cuda|nccl)[A-Z]\w*)", symbols)))
        if name not in NOT_REPLACED
    ]
    return "\n".join(lines)
