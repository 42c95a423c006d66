"""Create a test environment with another PyTorch version: `python make_venv.py DIRECTORY VERSION`.

With `--requirements FILE` in place of the version, that file names PyTorch and further packages.
With `--conda PYTHON` in its place, that Python's line of requirements-conda.txt is installed, which needs micromamba.
Everything else is pinned by constraints.txt. Keepstep itself is not installed, so several checkouts can share one
environment through PYTHONPATH.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TEST_TOOLS = ("hypothesis", "numpy", "pytest", "pytest-timeout", "pytest-xdist")
UNPINNED = re.compile(r"(torch|setuptools)[=<>]")  # some PyTorch releases cap setuptools


def conda_packages(python: str) -> list[str]:
    requirements = Path(__file__).with_name("requirements-conda.txt")
    for line in requirements.read_text().splitlines():
        if line.startswith(f"python={python} "):
            return [*line.split(), "pip"]
    sys.exit(f"{requirements} has no line for Python {python}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    torch = parser.add_mutually_exclusive_group(required=True)
    torch.add_argument("version", nargs="?")
    torch.add_argument("--requirements", type=Path, metavar="FILE")
    torch.add_argument("--conda", metavar="PYTHON")
    args = parser.parse_args()

    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    requirements = [line for line in project["dependencies"] if not UNPINNED.match(line)]
    requirements += TEST_TOOLS
    pins = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not UNPINNED.match(line)]
    from_conda = conda_packages(args.conda) if args.conda else []
    if from_conda:
        from_pypi = [package for package in from_conda if package.startswith("torch==")]
        from_conda = [package for package in from_conda if package not in from_pypi]
        if not from_pypi:  # conda-forge's PyTorch brings its own NumPy
            pins = [line for line in pins if not line.startswith("numpy=")]
        requirements += [*from_pypi, "expecttest"]  # PyTorch's own tests import it
    elif args.requirements:
        requirements += [
            line for line in args.requirements.read_text().splitlines() if not line.startswith("#")
        ]
    else:
        requirements.append(f"torch=={args.version}")

    stamp, wanted = args.directory / ".installed", "\n".join([*from_conda, *requirements, *pins])
    if stamp.exists() and stamp.read_text() == wanted:
        return 0
    if from_conda:
        if shutil.which("micromamba") is None:
            sys.exit(f"Python {args.conda} comes from conda-forge: install micromamba and put it on PATH")
        create = "micromamba create -y -q --no-pyc --override-channels -c conda-forge -p"
        if status := subprocess.call([*create.split(), args.directory.absolute(), *from_conda]):
            return status
    elif not (args.directory / "bin" / "pip").exists():
        venv.create(args.directory, with_pip=True, symlinks=True)
    constraints = args.directory / "constraints.txt"
    constraints.write_text("\n".join(pins))
    print(f"Installing PyTorch into {args.directory}", flush=True)
    # uv unpacks a CUDA build several times faster than pip.
    python = args.directory / "bin" / "python"
    pip = [python, "-m", "pip", "install", "--disable-pip-version-check", "-q", "-c", constraints]
    uv = [python, "-m", "uv", "pip", "install", "--python", python, "--no-cache", "-q", "-c", constraints]
    status = subprocess.call([*pip, "uv"]) or subprocess.call([*uv, *requirements])
    if status == 0:
        stamp.write_text(wanted)
    return status


if __name__ == "__main__":
    sys.exit(main())
