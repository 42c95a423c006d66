"""The files through which a node's processes share the downloads and the shuffling of mosaicml-streaming.

The first process that needs something makes it, under a lock that ends with that process. None waits for a lost rank.
"""

from __future__ import annotations

import contextlib
import copy
import fcntl
import hashlib
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch.distributed as dist

from keepstep import clock
from keepstep.system.paths import exists
from keepstep.transparent import sandbox
from keepstep.transparent.sandbox import places
from keepstep.worker.process.output import print_own

LOCK_TIMEOUT_S, POLL_S = 1800.0, 0.005
_LOCK_DIGITS = 3  # shards share 4,096 lock files


def digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:32]


def _folder() -> Path:
    """Return a directory that the agent removes with the job. Spares have their own, so that no rank waits for one."""
    name = "mosaic-spares" if sandbox.active() else "mosaic"
    folder = Path(os.environ["KEEPSTEP_SOCKET"]).with_name(name)
    folder.parent.mkdir(mode=0o700, exist_ok=True)  # the agent may not have noticed a cleanup yet
    folder.mkdir(exist_ok=True)
    return folder


@contextlib.contextmanager
def _locked(name: str, subject: str) -> Iterator[None]:
    deadline_s = clock.running_s() + LOCK_TIMEOUT_S
    with (_folder() / f"{name}.lock").open("wb") as file:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if clock.running_s() > deadline_s:
                raise TimeoutError(
                    f"another process has not prepared {subject} within {LOCK_TIMEOUT_S:.0f} s"
                )
            time.sleep(POLL_S)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a child may have inherited the descriptor


def ranks_agree(settings: str) -> bool:
    """Return whether this node's ranks have passed the same digest. All ranks must call it: it has two barriers."""
    own = _folder() / f"settings-{dist.get_rank()}.{settings}"
    for stale in own.parent.glob(f"{own.stem}.*"):
        stale.unlink(missing_ok=True)
    own.touch()
    dist.barrier()
    agree = sandbox.active() or all(path.suffix == own.suffix for path in own.parent.glob("settings-*"))
    dist.barrier()
    own.unlink(missing_ok=True)
    return agree


def loaded_marker(dataset: Any) -> Path:
    """Return the file that exists once a rank of this node has loaded a state into the dataset."""
    return _folder() / f"loaded-{digest([(stream.local, stream.split) for stream in dataset.streams])}"


def shared_array(subject: str, version: str, compute: Callable[[], Any]) -> Any:
    """Return the result of `compute`, which only one process calls. The newest version of each subject is kept."""
    numpy, path = sys.modules["numpy"], _folder() / f"{subject}-{version}.npy"
    with _locked(subject, "the order of an epoch's samples"):
        if exists(path):
            return numpy.load(path, mmap_mode="r")
        for earlier in path.parent.glob(f"{subject}-*"):
            earlier.unlink()
        array, incomplete = compute(), path.with_suffix(".tmp.npy")
        try:
            numpy.save(incomplete, array)
            incomplete.rename(path)
        except OSError as error:
            incomplete.unlink(missing_ok=True)
            print_own(f"keepstep: warning: each loader worker shuffles, as {path} failed: {error}")
        return array


@contextlib.contextmanager
def downloading(stream: Any, *names: str) -> Iterator[Any]:
    """Lock some of a stream's local files, and yield a copy of the stream whose connections stay out of snapshots."""
    paths = [Path(stream.local, stream.split, name) for name in names]
    with _locked(digest(os.path.realpath(paths[0]))[:_LOCK_DIGITS], str(paths[0])):
        missing = [path for path in paths if not exists(path)]
        places.download_folders.update(os.path.realpath(path.parent) for path in missing)
        private = copy.copy(stream)
        private._downloader = copy.copy(stream._downloader)
        try:
            yield private
        except Exception:
            for path in missing:  # it may have failed its checksum
                path.unlink(missing_ok=True)
            raise
