"""A real file system that is soon full, for tests of what happens then."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support.needs import lacking


@contextlib.contextmanager
def tiny_disk(place: Path, size: str) -> Iterator[Path]:
    """`size`: as tmpfs takes it, "256k". Where mounting is not allowed the test cannot be had (tests/support/needs.py)."""
    place.mkdir()
    mount = shutil.which("mount")
    options = ["-t", "tmpfs", "-o", f"size={size}", "keepstep-test", str(place)]
    if mount is None or subprocess.run([mount, *options], capture_output=True, check=False).returncode != 0:
        lacking("mount", "cannot mount a tmpfs here")
    try:
        yield place
    finally:
        subprocess.run(["umount", str(place)], check=True)
