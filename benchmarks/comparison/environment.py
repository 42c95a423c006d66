"""The virtual environment of the compared systems, build/peers-venv.

Their requirements (the `peers` extra in pyproject.toml) conflict with ours. torch is shared with the
environment that runs the benchmark, so that all systems use the same build.
"""

from __future__ import annotations

import platform
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "build" / "peers-venv"
PYTHON = FOLDER / "bin" / "python"
STAMP = FOLDER / "installed.txt"
NEWEST_PYTHON = (3, 13)  # of torchft's wheels
NVRX = "nvidia-resiliency-ext"
# NVRx supports Python 3.11 and Ubuntu 22.04 (glibc 2.35), but publishes no source archive, and no wheel for either.
# The tags are those of its compiled extensions, for straggler detection and asynchronous checkpoints. The comparison
# imports neither, so it takes this wheel on every machine.
NVRX_WHEEL = ("--python-version", "3.12", "--platform", f"manylinux_2_39_{platform.machine()}")


def pins() -> list[str]:
    """Return the pinned requirements of the `peers` extra."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    found: list[str] = project["optional-dependencies"]["peers"]
    return found


def ready() -> bool:
    """Return whether the environment exists with the pinned versions, and shares this one's Python and torch."""
    return STAMP.exists() and STAMP.read_text() == _description()


def _description() -> str:
    return "\n".join([sys.prefix, *pins()])


def why_unsupported() -> str | None:
    """Return why the compared systems cannot run under this Python, or None."""
    if sys.version_info[:2] <= NEWEST_PYTHON:
        return None
    return f"torchft has no build for Python {platform.python_version()}: run `make bench-peers`"


def prepare() -> None:
    """Create the environment anew. Raises CalledProcessError if pip fails."""
    print(f"creating {FOLDER.relative_to(ROOT)} with {', '.join(pins())}", flush=True)
    venv.create(FOLDER, clear=True)
    ours = Path(sysconfig.get_path("purelib"))
    theirs = FOLDER / ours.relative_to(sys.prefix)
    # Last in sys.path, so the peers' packages win. Unlike a plain path, this also follows our .pth files.
    (theirs / "ours.pth").write_text(f"import site; site.addsitedir({str(ours)!r})\n")
    [nvrx] = [pin for pin in pins() if pin.startswith(f"{NVRX}==")]
    _install("--no-deps", *NVRX_WHEEL, "--target", str(theirs), nvrx)
    _install(*pins())  # finds NVRx installed, and adds its dependencies for this machine
    STAMP.write_text(_description())


def _install(*arguments: str) -> None:
    subprocess.run(
        [sys.executable, "-m", "pip", "--python", str(PYTHON), "install", "--quiet", *arguments],
        check=True,
        timeout=900,
    )
