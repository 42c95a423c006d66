"""Health source for site-specific checks, which write reports to a spool directory as one JSON object per
file.

Each file is read and then deleted. Writers must rename a complete file to *.json, as `keepstep health report
--dir` does.
"""

from __future__ import annotations

import contextlib
import json
import os
import stat
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from keepstep.core.devices import GpuIdentity
from keepstep.core.events import SignalSeen
from keepstep.core.policy.health_report import parse_report
from keepstep.monitor.gpus import cards
from keepstep.monitor.source import NotHereError, Place

MAX_FILE_BYTES = 64 << 10
MAX_FILES = 256  # per poll


class SpoolSource:
    """Reads reports from a spool directory. A missing one is created with mode 0700; its owner decides who
    may report.
    """

    name = "report"
    needs = "a directory that the agent may write to"
    kinds: Mapping[str, str] = {
        "*": "any kind that a site-specific check reports",
        "unreadable": "a file in the directory that is not a valid report; display only",
    }
    interval_s = 1.0

    def __init__(self, place: Place, folder: Path) -> None:
        self._place = place
        self._folder = folder
        self._cards: dict[int, GpuIdentity] = {}

    def start(self) -> None:
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.listdir(self._folder)
        except OSError as error:
            raise NotHereError(f"a directory: {self._folder}: {error.strerror}") from None
        self._cards = {card.index: card for card in cards()}

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        with os.scandir(self._folder) as entries:
            whole = (e.path for e in entries if e.name.endswith(".json") and not e.name.startswith("."))
            paths = sorted(islice(whole, MAX_FILES))
        for path in paths:
            try:
                signal = parse_report(_consume(path), node=self._place.node)
                if signal.slot is not None:
                    card = self._cards.get(signal.slot, GpuIdentity(index=signal.slot))
                    signal = self._place.about(card, signal)
                yield signal
            except (ValueError, RecursionError) as error:
                name = os.path.basename(path)[:64].encode("ascii", "replace").decode()
                yield SignalSeen(
                    node=self._place.node,
                    source=self.name,
                    kind="unreadable",
                    severity="info",
                    device=name,
                    detail=f"{name}: {error}"[:500],
                )


def _consume(path: str) -> Any:
    """Read a file as JSON and delete it, even if it is invalid. Raises ValueError."""
    try:
        # Do not follow symlinks to other users' files, or block on a FIFO.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise ValueError("not a regular file")
            data = os.read(descriptor, MAX_FILE_BYTES + 1)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from None
    finally:
        with contextlib.suppress(OSError):
            os.unlink(path)
    if len(data) > MAX_FILE_BYTES:
        raise ValueError(f"larger than {MAX_FILE_BYTES} bytes")
    return json.loads(data)
