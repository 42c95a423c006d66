"""Compile the stub against the installed PyTorch, and provide the environment variables that load it."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import importlib.metadata
import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.users import ROOT_UID, running_as

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
LIBRARY = "libcuda.so.1"
NCCL = "libnccl.so.2"  # not preloaded, so that its symbols are as private as with PyTorch's wheels
DEVICES = 8  # as in devices.cpp
CALLERS = ("libc10_cuda.so", "libtorch_cuda.so", "libtorch_python.so")
# NVIDIA's own implementations of these work without a GPU.
NOT_REPLACED = {"cudaGetErrorName", "cudaGetErrorString"}
FLAGS = ("-std=c++20", "-O1", "-Wall", "-fwrapv", "-fPIC", "-shared", "-pthread")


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
        # A sandbox shares this cache with the job, as it does the shared memory of the real NCCL.
        "CUDA_CACHE_PATH": str(messages),
        "LD_PRELOAD": prepend("LD_PRELOAD", library),
        "LD_LIBRARY_PATH": prepend("LD_LIBRARY_PATH", library.parent),
        "PYTHONPATH": prepend("PYTHONPATH", HERE / "startup", ROOT),
    }


def take_violations(messages: Path) -> list[str]:
    """Return the rules of NCCL for which the stub has ended a process since the last call."""
    violations = []
    for path in messages.glob("violation-*"):
        with contextlib.suppress(FileNotFoundError):  # parallel tests share the folder
            violations.append(path.read_text().strip())
            path.unlink()
    return violations


def prepend(variable: str, *paths: Path) -> str:
    """The value of a search path variable with `paths` in front."""
    return os.pathsep.join(filter(None, [*map(str, paths), os.environ.get(variable)]))


@running_as(ROOT_UID)  # the user who runs the tests may not write to the virtual environment
def build() -> Path:
    """Return the compiled library. It is cached in the virtual environment, by the content of its sources."""
    torch = importlib.metadata.distribution("torch")
    packages = Path(str(torch.locate_file("")))
    if not any(packages.glob("nvidia/*/include/crt")):
        raise RuntimeError("The stub needs a CUDA build of torch and the CUDA headers: run `make test-cuda`.")
    sources = [*sorted(HERE.rglob("*.cpp")), *sorted(HERE.rglob("*.h")), Path(__file__)]
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in sources)).hexdigest()
    folder = Path(sys.prefix, "cuda-stub", f"{torch.version}-{digest[:12]}")
    folder.mkdir(parents=True, exist_ok=True)
    library = folder / LIBRARY
    nvml = folder / "libnvidia-ml.so.1"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not nvml.exists():
            headers = (*sorted(packages.glob("nvidia/*/include")), packages / "torch/include")
            includes = [f"-isystem{path}" for path in headers]
            callers = [packages / "torch/lib" / name for name in CALLERS]
            _compile(library, HERE, _fallbacks("cuda", callers), includes)
            real_nccl = next(packages.glob(f"nvidia/*/lib/{NCCL}")).resolve()
            options = [*includes, f'-DREAL_NCCL="{real_nccl}"', str(library)]
            _compile(folder / NCCL, HERE / "nccl", _fallbacks("nccl", [real_nccl]), options)
            nvml.symlink_to(LIBRARY)
    return library


def _compile(library: Path, source_folder: Path, fallbacks: str, options: list[str]) -> None:
    unsupported = library.with_suffix(".unsupported.cpp")
    unsupported.write_text(fallbacks)
    sources = [*sorted(source_folder.glob("*.cpp")), unsupported]
    command = ["g++", *FLAGS, f"-Wl,-soname,{library.name}", *sources, *options, "-o", library]
    subprocess.run(command, check=True, timeout=600)


def _fallbacks(api: str, libraries: list[Path]) -> str:
    """Weak definitions of what the libraries import or export, so that a function which the stub lacks fails by name."""
    symbols = subprocess.check_output(["nm", "-D", *libraries], text=True, timeout=60)
    lines = [f'extern "C" int stub_unsupported_{api}(const char*);']
    lines += [
        f'extern "C" [[gnu::weak]] int {name}() {{ return stub_unsupported_{api}(__func__); }}'
        for name in sorted(set(re.findall(rf" [UTW] ({api}[A-Z]\w*)", symbols)) - NOT_REPLACED)
    ]
    return "\n".join(lines)
