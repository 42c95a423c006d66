"""A tiny real file system, for disk-full tests."""

from __future__ import annotations

import contextlib
import errno
import shutil
import subprocess
from collections.abc import Callable, Iterator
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


def fill(disk: Path) -> Callable[[], None]:
    """Fill the disk, and return a function that frees it again."""
    ballast = disk / "ballast"
    with ballast.open("ab", buffering=0) as file:
        try:
            while True:
                file.write(bytes(1 << 20))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
    return lambda: ballast.unlink(missing_ok=True)
