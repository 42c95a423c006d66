"""The file in a run directory that holds the history of the nodes' clock offsets."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from keepstep.core.network.timeline import ClockHistory
from keepstep.system import private_files
from keepstep.system.paths import is_file

FILE = Path("net/clock-history.json")
MAX_BYTES = 16 << 20


def read_stored_history(run_dir: Path) -> bytes:
    """Return the stored JSON, or `{}` if there is none. Raises OSError.

    After a failover, the new controller's subdirectory has no history at first. It then inherits the latest
    one in the run directory.
    """
    folders = [run_dir]
    if _term(run_dir):
        others = [
            folder for folder in run_dir.parent.glob("controller-*-*") if 0 < _term(folder) < _term(run_dir)
        ]
        folders += [*sorted(others, key=_term, reverse=True), run_dir.parent]
    for folder in folders:
        if is_file(folder / FILE):
            with (folder / FILE).open("rb") as file:
                return file.read(MAX_BYTES)
    return b"{}"


def parse_history(data: bytes) -> ClockHistory:
    """Parse the stored JSON. Raises ValueError."""
    try:
        return ClockHistory.from_json(json.loads(data))
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def write_history(run_dir: Path, value: dict[str, Any]) -> None:
    """Atomically store the result of `ClockHistory.to_json`, as readable as the logs. Raises OSError."""
    path = run_dir / FILE
    private_files.make_directory(path.parent)
    private_files.replace(path, json.dumps(value, separators=(",", ":")))


def _term(folder: Path) -> int:
    """Return the term of a `controller-N-NODE` directory, or 0 for any other."""
    parts = folder.name.split("-", 2)
    return int(parts[1]) if len(parts) == 3 and parts[0] == "controller" and parts[1].isdecimal() else 0
