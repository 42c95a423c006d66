"""Add what Keepstep and its tests need to the machine's Python, in a folder of the checkout. Imports no library."""

from __future__ import annotations

import importlib.metadata
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from pathlib import Path

from tests.torch_versions.make_venv import ROOT, TEST_TOOLS

FOLDER = ROOT / "build" / f"gpu-packages-{sys.implementation.cache_tag}"


def missing(requirements: Iterable[str]) -> list[str]:
    """Return the requirements of which no release is installed."""
    absent = []
    for requirement in requirements:
        try:
            importlib.metadata.distribution(re.split(r"[^\w.-]", requirement)[0])
        except importlib.metadata.PackageNotFoundError:
            absent.append(requirement)
    return absent


def provide(folder: Path = FOLDER) -> None:
    """Install the missing packages, and put them and the checkout on the path of this process and its children."""
    if missing(["torch"]):
        sys.exit(
            f"{sys.executable} has no PyTorch. Name a Python that has: make test-gpu GPU_PYTHON=PATH. "
            "`make venv-cuda` creates one in build/venv-cuda/bin/python, which can also run the stub."
        )
    needed = [*tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"], *TEST_TOOLS]
    paths = [str(ROOT), *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    if missing(needed):
        sys.path.append(str(folder))
        paths.append(str(folder))
    if absent := missing(needed):
        print(f"Installing {', '.join(absent)} into {folder}", flush=True)
        if subprocess.call(
            [sys.executable, "-m", "pip", "install", "-q", "--upgrade", "--target", folder, *absent]
        ):
            sys.exit(f"pip could not install them. Install them for {sys.executable}, and try again.")
        importlib.invalidate_caches()
    os.environ["PYTHONPATH"] = os.pathsep.join(paths)
