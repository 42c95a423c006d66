"""The last lines of this node's logs, small enough to store elsewhere in case the node is lost.

They cover workers that ran a rank or failed before getting one. Secrets are redacted because these lines
leave the node automatically.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from keepstep.agent.logs.reader import LoggedRole, LogLine, Query, read_batch, read_roles, workers_with_logs
from keepstep.agent.workers.log_files import STREAMS, log_path
from keepstep.inputs.redaction import Redactor

MAX_WORKERS = 32  # the most recent ones
MAX_LINES = 200  # per stream
MAX_BYTES = 16 << 10
MAX_BATCHES = 8
_LINE_END = re.compile(rb"[\r\n]")  # a progress bar can go hours without a newline


def last_lines(run_dir: Path, node: str, redactor: Redactor) -> list[LogLine]:
    """Return the last lines of this node's workers in time order."""
    found = [
        number for number in workers_with_logs(run_dir) if _is_relevant(read_roles(run_dir, number), node)
    ]
    workers = found[-MAX_WORKERS:]
    cursors = {
        f"{worker}.{stream}": _tail_offset(log_path(run_dir, worker, stream))
        for worker in workers
        for stream in STREAMS
    }
    lines: list[LogLine] = []
    for _ in range(MAX_BATCHES if workers else 0):  # a worker may write faster than it is read
        batch = read_batch(run_dir, Query(), cursors, workers)
        lines += [replace(line, text=redactor.clean_text(line.text)) for line in batch.lines]
        cursors = batch.cursors
        if not batch.more:
            break
    return lines


def _is_relevant(roles: Sequence[LoggedRole], node: str) -> bool:
    """Return whether a worker ran on this node and either had a rank or exited abnormally."""
    return any(role.node == node for role in roles) and any(
        role.rank is not None if role.event == "plays" else role.how not in ("", "exit code 0")
        for role in roles
    )


def _tail_offset(path: Path) -> int:
    """Return the offset of the last lines, skipping a truncated line that could expose part of a secret."""
    try:
        with path.open("rb") as file:
            begin = max(0, file.seek(0, os.SEEK_END) - MAX_BYTES)
            file.seek(begin)
            data = file.read(MAX_BYTES)
    except OSError:
        return 0
    if begin:
        first = _LINE_END.search(data)
        cut = first.end() if first else len(data)
        begin, data = begin + cut, data[cut:]
    ends = [found.end() for found in re.finditer(rb"\n", data)]
    return begin + (ends[-MAX_LINES - 1] if len(ends) > MAX_LINES else 0)
