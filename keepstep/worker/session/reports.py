"""Write the values of `run.report()`, one JSON line per step and rank.

A line is written before the rank enters the commit barrier, so every committed step has one. Only on blocked
storage does it wait in memory instead. A retried step may have several, of which the last is valid.
"""

from __future__ import annotations

import errno
import json
import math
import os
import time
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from keepstep.core.retention import CUT_SUFFIX, OLDER_SUFFIX, report_file_limit_bytes
from keepstep.errors import UsageError
from keepstep.system import private_files
from keepstep.system.paths import exists
from keepstep.worker.process import output
from keepstep.worker.process.output import print_own

# Keys that Keepstep writes itself, or uses to tell the kinds of lines apart.
RESERVED = frozenset({"step", "generation", "worker", "time_s", "final", "fingerprint", "resumed"})


class ReportWriter:
    """Appends to `reports/rank-<r>.jsonl` of the run directory.

    Args:
        world_size: Decides when a file is full, and replaces the rank's older one. With None, all lines are kept.
    """

    def __init__(self, run_dir: str, worker: int, world_size: int | None = None) -> None:
        # A comparison of two runs needs all their lines.
        self._world_size = None if os.environ.get("KEEPSTEP_FINGERPRINT") else world_size
        self._room_bytes = math.inf
        self._directory = Path(run_dir) / "reports"
        self._worker = worker
        self.waiting: dict[str, Any] = {}  # the values of the current step
        self._descriptor = -1
        self._rank = -1
        self._warned = False
        self._dropped_lines = 0

    def add(self, values: dict[str, Any]) -> None:
        """Add values to the current step's line. Raises UsageError for a reserved name or a non-number."""
        for name, value in values.items():
            if name in RESERVED:
                raise UsageError(f"run.report({name}=...): the name {name} is reserved. Choose another name.")
            if not _is_number(value):
                raise UsageError(
                    f"run.report({name}=...) takes a number, not {_described(value)}. Report one number per name "
                    "(a tensor's mean(), for example); print or log anything else."
                )
        self.waiting.update(values)

    def flush(self, rank: int, step: int, generation: int, *, waits: bool = True) -> None:
        """Write the current step's line, with its time and the values in `waiting`, if any."""
        numbers = {name: float(value) for name, value in self.waiting.items()}
        self.waiting = {}
        self.write(rank, {"step": step, "generation": generation, **numbers}, waits=waits)

    def drop(self) -> None:
        """Discard the values of an aborted step."""
        self.waiting = {}

    def write(self, rank: int, line: dict[str, Any], *, waits: bool = True) -> None:
        """Append one line for `rank`. On a write error, drop the line and warn once instead of raising.

        Args:
            waits: See `FileThread.run`.
        """
        stamped = {**line, "worker": self._worker, "time_s": time.time()}
        data = (json.dumps(stamped) + "\n").encode()
        if self._world_size is None:
            self._append_or_warn(rank, data)
            return
        # The warning shares the queue, so it waits until there is room.
        if self._dropped_lines and output.log_thread.is_idle:
            print_own(f"keepstep: {self._dropped_lines} reports of rank {rank} are lost: {output.TOO_SLOW}")
            self._dropped_lines = 0
        if not output.log_thread.run(partial(self._append_or_warn, rank, data), len(data), waits=waits):
            self._dropped_lines += 1

    def _append_or_warn(self, rank: int, data: bytes) -> None:
        try:
            self._append(rank, data)
        except OSError as error:
            if not self._warned:
                self._warned = True
                print_own(f"keepstep: reports of rank {rank} are lost: {error}")

    def _append(self, rank: int, data: bytes) -> None:
        if rank != self._rank or self._room_bytes <= 0:
            self._open(rank)
        self._room_bytes -= len(data)
        if os.write(self._descriptor, data) < len(data):
            self._rank = -1  # reopen, so that the next line does not continue this partial one
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _open(self, rank: int) -> None:
        if self._descriptor >= 0:
            descriptor = self._descriptor
            self._descriptor = self._rank = -1
            os.close(descriptor)  # it is closed even if this reports that an earlier write has failed
        private_files.make_directory(self._directory)
        path = self._directory / f"rank-{rank}.jsonl"
        if self._world_size is not None:
            self._room_bytes = _make_room(path, report_file_limit_bytes(rank, self._world_size))
        self._descriptor = private_files.opener(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        if not _ends_a_line(path):
            # The rank's previous worker died in mid-line, or the disk was full.
            os.write(self._descriptor, b"\n")
        self._rank = rank


def _make_room(path: Path, limit_bytes: int) -> int:
    """Set a full report file aside, and return how many bytes may be appended at `path`."""
    size_bytes = path.stat().st_size if exists(path) else 0
    if size_bytes < limit_bytes:
        return limit_bytes - size_bytes
    older = Path(f"{path}{OLDER_SUFFIX}")
    if exists(older):
        private_files.touch(Path(f"{path}{CUT_SUFFIX}"))
    path.replace(older)
    return limit_bytes


def _is_number(value: Any) -> bool:
    """Return whether `float` accepts `value`. A tensor is not read, which would synchronize its device."""
    if isinstance(value, Tensor):
        return value.numel() == 1 and not value.is_complex()
    if isinstance(value, (str, bytes, bytearray)):
        return False
    try:
        float(value)
    except (TypeError, ValueError, OverflowError):
        return False
    return True


def _described(value: Any) -> str:
    shape = getattr(value, "shape", None)
    return type(value).__name__ if shape is None else f"a {type(value).__name__} of shape {tuple(shape)}"


def _ends_a_line(path: Path) -> bool:
    with path.open("rb") as file:
        if file.seek(0, os.SEEK_END) == 0:
            return True
        file.seek(-1, os.SEEK_END)
        return file.read(1) == b"\n"
