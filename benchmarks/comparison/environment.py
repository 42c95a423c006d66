"""The virtual environment of the compared systems, build/peers-venv.

Their requirements (the `peers` extra in pyproject.toml) conflict with ours. torch is shared with the
environment that runs the benchmark, so that all systems use the same build.
"""

from __future__ import annotations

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


def pins() -> list[str]:
    """Return the pinned requirements of the `peers` extra."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    found: list[str] = project["optional-dependencies"]["peers"]
    return found


def ready() -> bool:
    """Return whether the environment exists with the pinned versions."""
    return STAMP.exists() and STAMP.read_text() == "\n".join(pins())


def prepare() -> None:
    """Create the environment if necessary. Raises CalledProcessError if pip fails."""
    if ready():
        return
    print(f"creating {FOLDER.relative_to(ROOT)} with {', '.join(pins())}", flush=True)
    venv.create(FOLDER, clear=True)
    ours = Path(sysconfig.get_path("purelib"))
    theirs = FOLDER / ours.relative_to(sys.prefix)
    # Last in sys.path, so the peers' packages win. Unlike a plain path, this also follows our .pth files.
    (theirs / "ours.pth").write_text(f"import site; site.addsitedir({str(ours)!r})\n")
    subprocess.run(
        [sys.executable, "-m", "pip", "--python", str(PYTHON), "install", "--quiet", *pins()],
        check=True,
        timeout=900,
    )
    STAMP.write_text("\n".join(pins()))
