"""Tiny real file systems, which tests can fill or freeze."""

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


@contextlib.contextmanager
def freezable_disk(place: Path, size: str) -> Iterator[Path]:
    """Like `tiny_disk`, but with ext4 on a loop device, because a tmpfs cannot be frozen."""
    place.mkdir()
    image = place.with_suffix(".image")
    for command in (["mkfs.ext4", "-q", image, size], ["mount", "-o", "loop", image, place]):
        if not shutil.which(command[0]) or subprocess.run(command, capture_output=True).returncode:
            skip_or_fail("mount", f"cannot mount ext4 on a loop device here: {command[0]} failed")
    try:
        yield place
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)  # killed processes may still be exiting
        image.unlink()


@contextlib.contextmanager
def frozen(disk: Path) -> Iterator[None]:
    """Block all writes to a `freezable_disk` uninterruptibly, as a file server that hangs does."""
    # For any other directory, fsfreeze would freeze the file system that contains it.
    assert disk.is_mount() and disk.with_suffix(".image").exists(), f"{disk} is no freezable disk"
    try:
        subprocess.run(["fsfreeze", "--freeze", disk], check=True)
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", disk], check=True)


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
