"""Health source for site-specific checks, which write reports to a spool directory as JSON files.

A valid file is deleted once read; an invalid one is renamed to *.unreadable and reported. Writers should rename
a complete file to *.json, as `keepstep health report --dir` does.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from keepstep.core.devices import GpuIdentity
from keepstep.core.events import SignalSeen
from keepstep.core.policy.health_report import parse_report
from keepstep.errors import UsageError
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import decode
from keepstep.inputs.storage_errnos import TRANSIENT_ERRNOS
from keepstep.monitor.gpus import cards
from keepstep.monitor.source import NotHereError, Place, one_line
from keepstep.system import private_files

MAX_FILE_BYTES = 64 << 10
MAX_REPORTS = 256  # per file; a poll reads no further file once it has this many
MAX_KEPT = 100  # unreadable files of one name; after that, the last one is replaced
WRITING_S = 5.0  # an empty file this young may still be being written
_STRING = re.compile(r'"(?>(?:[^"\\]++|\\.)*)"?')
_ESCAPES = {code: f"\\u{code:04x}" for code in range(0x20)}


class SpoolSource:
    """Reads reports from a spool directory. A missing one is created with mode 0700; its owner decides who
    may report.
    """

    name = "report"
    needs = "a directory that the agent may write to"
    kinds: Mapping[str, str] = {
        "*": "any kind that a site-specific check reports",
        "unreadable": "warns of a file that is not a valid report, with its name and the reason",
    }
    interval_s = 1.0

    def __init__(self, place: Place, folder: Path) -> None:
        self._place = place
        self._folder = folder
        self._cards: dict[int, GpuIdentity] = {}
        self._stuck: set[tuple[str, int, int]] = set()  # files that were read but could not be removed

    def start(self) -> None:
        try:
            private_files.make_directory(self._folder)
            os.listdir(self._folder)
        except OSError as error:
            if error.errno not in TRANSIENT_ERRNOS:
                raise NotHereError(f"a directory: {self._folder}: {error.strerror}") from None
        self._cards = {card.index: card for card in cards()}

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        try:
            waiting = self._waiting()
        except FileNotFoundError:
            private_files.make_directory(self._folder)
            return
        self._stuck &= waiting
        count = 0
        for version in sorted(waiting - self._stuck):
            name = version[0]
            path = self._folder / name
            try:
                signals = [self._signal(body) for body in _bodies(decode(_read(path), name), name)]
                with contextlib.suppress(OSError):
                    path.unlink()
            except (UsageError, ValueError) as error:
                signals = [self._set_aside(path, str(error))]
            self._stuck.add(version)  # forgotten at the next poll if the file is gone
            yield from signals
            if (count := count + len(signals)) >= MAX_REPORTS:
                return

    def _waiting(self) -> set[tuple[str, int, int]]:
        """Return the name, inode and change time of the files that are ready to be read."""
        found = set()
        with os.scandir(self._folder) as entries:
            whole = (e for e in entries if e.name.lower().endswith(".json") and not e.name.startswith("."))
            for entry in islice(whole, MAX_REPORTS + len(self._stuck)):
                with contextlib.suppress(FileNotFoundError):
                    about = entry.stat(follow_symlinks=False)
                    empty = stat.S_ISREG(about.st_mode) and not about.st_size
                    if not (empty and abs(time.time() - about.st_mtime) < WRITING_S):
                        found.add((entry.name, about.st_ino, about.st_ctime_ns))
        return found

    def _signal(self, body: Any) -> SignalSeen:
        signal = parse_report(body, node=self._place.node)
        if signal.slot is None:
            return signal
        return self._place.about(self._cards.get(signal.slot, GpuIdentity(index=signal.slot)), signal)

    def _set_aside(self, path: Path, reason: str) -> SignalSeen:
        """Rename an invalid file, so that it is neither lost nor read again, and return the warning."""
        for number in range(1, MAX_KEPT + 1):
            kept = path.with_name(f"{path.name}{f'.{number}' if number > 1 else ''}.unreadable")
            if not os.path.lexists(kept):
                break
        try:
            path.rename(kept)
        except OSError:
            kept = path
        reason = reason if reason.startswith(path.name) else f"{path.name}: {reason}"
        return SignalSeen(
            node=self._place.node,
            source=self.name,
            kind="unreadable",
            severity="warn",
            device=one_line(path.name)[:64],
            detail=one_line(f"{reason} (kept as {kept.name})"),
        )


def _read(path: Path) -> bytes:
    """Return the content of a regular file. Raises ValueError."""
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
    if len(data) > MAX_FILE_BYTES:
        raise ValueError(f"larger than {MAX_FILE_BYTES} bytes")
    return data


def _bodies(text: str, name: str) -> list[Any]:
    """Return the reports in a file: one object, an array, or one object on each line."""
    lines = [line.strip() for line in text.split("\n") if line.strip()]
    if not lines:
        raise ValueError("the file is empty")
    if len(lines) > 1 and all(line.startswith("{") and line.endswith("}") for line in lines):
        text = f"[{','.join(lines)}]"
    # Shell scripts paste a check's output into a string without escaping its line breaks and tabs.
    document = parse_json(_STRING.sub(lambda found: found[0].translate(_ESCAPES), text), name)
    bodies = document if isinstance(document, list) else [document]
    if len(bodies) > MAX_REPORTS:
        raise ValueError(f"more than {MAX_REPORTS} reports in one file")
    return bodies
