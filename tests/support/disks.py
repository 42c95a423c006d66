"""A tiny real file system, for disk-full tests."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support.needs import skip_or_fail


@contextlib.contextmanager
def tiny_disk(place: Path, size: str) -> Iterator[Path]:
    """Mount a tmpfs of `size`, such as "256k". Skip or fail the test if that is not allowed (see needs.py)."""
    place.mkdir()
    mount = shutil.which("mount")
    options = ["-t", "tmpfs", "-o", f"size={size}", "keepstep-test", str(place)]
    if mount is None or subprocess.run([mount, *options], capture_output=True, check=False).returncode != 0:
        skip_or_fail("mount", "cannot mount a tmpfs here")
    try:
        yield place
    finally:
        subprocess.run(["umount", str(place)], check=True)
