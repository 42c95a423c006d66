"""Container images for Apptainer and pyxis, built from local files.

An image has its own `keepstep` command and /etc/image. It mounts the host's Python and libraries, but has only
a few programs, and none of Slurm's.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.needs import skip_or_fail

CHECKOUT = Path(__file__).parents[3]
PYXIS_VARIABLE = "KEEPSTEP_TEST_PYXIS"  # the path of spank_pyxis.so
PROGRAMS = ("sh", "bash", "env", "cat", "uname", "sleep")
FILES = {
    "etc/image": "in the image\n",
    "etc/passwd": "root:x:0:0::/root:/bin/sh\n",
    "etc/group": "root:x:0:\n",
    "etc/environment": "PATH=/usr/bin\nPYTORCH_VERSION=2\n",  # for such an image, pyxis sets RANK
    "usr/bin/keepstep": f'#!/bin/sh\nexec {sys.executable} -m keepstep "$@"\n',
}


def container_flags(runtime: str, folder: Path) -> list[str]:
    """Build an image in `folder`, and return the flags that run a job in it."""
    root = folder / "root"
    _create_root(root)
    shared = {"/usr/lib", "/usr/lib64", sys.prefix, sys.base_prefix, str(CHECKOUT)}
    shared |= set(map(os.path.realpath, shared))
    mounts = [f"--container-mounts={path}:{path}:ro" for path in shared if _is_directory(path)]
    if runtime == "pyxis":
        if PYXIS_VARIABLE not in os.environ:
            pytest.skip(f"needs enroot and {PYXIS_VARIABLE}: see tests/schedulers/README.md")
        subprocess.run(["mksquashfs", root, folder / "image.sqsh", "-quiet"], check=True)
        return [f"--container-image={folder}/image.sqsh", *mounts]
    if not shutil.which("apptainer"):
        skip_or_fail("apptainer", "needs Apptainer: see tests/schedulers/README.md")
    subprocess.run(["apptainer", "--quiet", "build", folder / "image.sif", root], check=True)
    # The tests run as root, but a user's container has no capabilities.
    return [f"--container-image={folder}/image.sif", "--container-option=--no-privs", *mounts]


def _is_directory(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _create_root(root: Path) -> None:
    for name in ("usr/bin", "etc", "tmp", "var/tmp", "proc", "sys", "dev", "root"):
        (root / name).mkdir(parents=True)
    for name in ("bin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    for name in PROGRAMS:
        shutil.copy(f"/bin/{name}", root / "usr/bin")
    for name, text in FILES.items():
        (root / name).write_text(text)
    (root / "usr/bin/keepstep").chmod(0o755)
