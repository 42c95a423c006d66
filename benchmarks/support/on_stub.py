"""Run part of a benchmark on the CUDA stub, in the CUDA lane's environment (CUDA_VENV, default build/venv-cuda)."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from benchmarks.support.common import ROOT


def run_on_stub(module: str, *arguments: str) -> None:
    """Run `python -m MODULE`. If the environment is missing, build it first, which downloads several gigabytes."""
    venv = Path(os.environ.get("CUDA_VENV") or ROOT / "build/venv-cuda").absolute()
    if not (venv / ".installed").exists():
        make = ["make", "-sC", str(ROOT), "venv-cuda", f"CUDA_VENV={venv}", f"PYTHON={sys.executable}"]
        subprocess.run(make, check=True)
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    for name in ("CUDA_VISIBLE_DEVICES", "PYTHONDONTWRITEBYTECODE"):
        environment.pop(name, None)
    command = [str(venv / "bin/python"), "-m", "tests.cuda.stub", "-m", module, *arguments]
    subprocess.run(command, check=True, env=environment)
