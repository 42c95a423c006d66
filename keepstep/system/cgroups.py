"""Finds the folders of this process's cgroups, in versions 1 and 2."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple


class Cgroup(NamedTuple):
    """A folder that may not exist: a container mounts only its own part of the hierarchy."""

    folder: Path
    is_v2: bool


def own_cgroups(controller: str, root: Path = Path("/")) -> Iterator[Cgroup]:
    """Yield this process's cgroup for `controller` and its ancestors, where Slurm and Kubernetes set the limits."""
    try:
        memberships = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    mount = root / "sys/fs/cgroup"
    for line in memberships:
        _, controllers, path = line.split(":", 2)
        own = Path(path.lstrip("/"))
        for folder in (own, *own.parents):
            if not controllers:
                yield Cgroup(mount / folder, is_v2=True)
            elif controller in controllers.split(","):
                yield Cgroup(mount / controller / folder, is_v2=False)
