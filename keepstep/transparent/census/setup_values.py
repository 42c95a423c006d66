"""Finds the values that a library's setup fills differently in each process, such as the name of the run's folder.

They never change, so the census would not adopt them, and a replacement would keep those of its warm-up. But many
values must differ between processes, such as host names, ports and temporary folders. So a value is taken from the
rank only on evidence: it names a file or folder that the setup has created, or it holds the time of the setup.
Any other value that looks like an id becomes a candidate, for which `CandidateIds` collects later evidence.
"""

from __future__ import annotations

import functools
import gc
import io
import itertools
import os
import pathlib
import re
import socket
import sys
import time
import uuid
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

from keepstep.transparent import notices
from keepstep.transparent.census import objects
from keepstep.transparent.census.inventory import LibraryInventory
from keepstep.transparent.census.objects import CensusKind
from keepstep.transparent.census.watches import Variable
from keepstep.transparent.sandbox import kernel, paths, places
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.snapshot.interpreter.library_values import (
    MIN_ID_CHARS,
    VALUE_TYPES,
    LibraryValue,
    Step,
    ids_in,
    steps_from,
    text_of,
)
from keepstep.transparent.snapshot.modules import find

MAX_VALUES = 1000
MAX_CANDIDATES = 2000
MAX_VARIABLE_CANDIDATES = 32
_MAX_CHECKED_PATHS = 10_000
_CANDIDATE_TYPES = frozenset({str, pathlib.PosixPath, uuid.UUID})
MAX_SEARCHED_OBJECTS = 20_000  # for each variable
_MAX_TEXT_CHARS = 1024
_CLOCK_SLACK_NS = 60 * 10**9  # another rank may have started earlier, and a file server has its own clock
_MAX_SETUP_S = 6 * 3600  # the part of a longer setup in which libraries start
# A time counts only with a part of its date. Six digits alone could be those of a port or an address.
_TIME_FORMATS = ("%d%H%M%S", "%y%m%d%H%M")
_STAMP_DIGITS = (8, 10)
_SEPARATOR = re.compile(r"(?<=\d)[-_:./ T]+(?=\d)")
_DIGITS = re.compile(r"\d{8,}")
_DIGIT = re.compile(r"\d")
# Prose, templates, URLs, versions and the paths of code.
_NO_RUN_NAME = re.compile(r"[\s{*]|://|^\d+\.\d|/python3\.|-packages/|\.pyc?$")
_ADDRESS = re.compile(r"\d+(\.\d+){3}")
# Version 4 of a UUID. Other hexadecimal names are often checksums, which are equal in all processes.
_RANDOM_ID = re.compile(r"\b[\da-f]{8}-?[\da-f]{4}-?4[\da-f]{3}-?[89ab][\da-f]{3}-?[\da-f]{12}\b")
# A script may have pointed their descriptors at a log of its own.
_STANDARD_STREAMS = (Variable("sys", "__stdout__"), Variable("sys", "__stderr__"))
_UNREACHABLE = (
    "{variable} holds {text!r}, which another process would name differently, in a place that Keepstep cannot set. "
    "After a recovery, the library uses the replacement's own name, whose files may not exist. Give the run a fixed name"
)
_TOO_MANY = (
    f"libraries hold over {MAX_VALUES} names from their setup, such as in {{variable}}. "
    "A replacement keeps its own for the rest. Give the run a fixed name"
)


class SetupTraces:
    """What the setup of this process has left: the names of its files, and the time in which it ran."""

    def __init__(self, history: History) -> None:
        self._began_s = history.started_ns // 10**9
        self._ended_s = time.time()
        seconds = range(self._began_s, int(min(self._ended_s, self._began_s + _MAX_SETUP_S)) + 1)
        self._stamps = {stamp for second in seconds for stamp in _stamps_of(second)}
        created = [
            path
            for path in (*history.directories, *history.written)
            if not _is_temporary(path) and _may_be_new(path, history.started_ns)
        ]
        self._names = set(map(os.path.basename, created))
        self._joined_names = "\0".join(self._names)
        self._digits_of_names = _SEPARATOR.sub("", self._joined_names)
        self._own_ids = _own_ids()

    def shows(self, value: Any) -> bool:
        """Return whether the setup has made `value`, which has one of `VALUE_TYPES`."""
        cls = type(value)
        if cls is int:  # often a seed, or the id of a run
            return any(
                self._began_s * unit <= value <= self._ended_s * unit for unit in (1, 10**3, 10**6, 10**9)
            )
        if (
            cls is float
        ):  # often the start of a process or the age of a file, which must stay the replacement's
            is_recent = self._began_s <= value <= self._ended_s
            return is_recent and any(stamp in self._digits_of_names for stamp in _stamps_of(int(value)))
        if cls is uuid.UUID:
            return value.hex[:8] in self._joined_names
        if (text := text_of(value)) is None or len(text) > _MAX_TEXT_CHARS:
            return False
        if self.has_time(text):
            return True
        if cls is not str or os.sep in text:
            return not self._names.isdisjoint(text.split(os.sep))
        return self._is_id_in_name(text)

    def has_time(self, text: str) -> bool:
        return any(
            digits[start : start + length] in self._stamps
            for digits in _DIGITS.findall(_SEPARATOR.sub("", text))
            for length in _STAMP_DIGITS
            for start in range(len(digits) - length + 1)
        )

    def _is_id_in_name(self, text: str) -> bool:
        return (
            len(text) >= MIN_ID_CHARS
            and text in self._joined_names
            and _DIGIT.search(text) is not None
            and not _describes_process(text, self._own_ids)
        )


def _own_ids() -> str:
    return "\0".join([socket.gethostname(), str(os.getpid()), *os.environ.values()])


def _describes_process(text: str, own_ids: str) -> bool:
    """The name of a log may also include what describes the node or the process."""
    return text in own_ids or _ADDRESS.search(text) is not None


def _is_candidate(value: Any, own_ids: str) -> bool:
    """Return whether `value` may be an id that names a file later."""
    if type(value) not in _CANDIDATE_TYPES:
        return False
    text = text_of(value) or ""
    if not MIN_ID_CHARS <= len(text) <= _MAX_TEXT_CHARS or _is_literal(value):
        return False
    return not _NO_RUN_NAME.search(text) and bool(ids_in(text)) and not _describes_process(text, own_ids)


def _is_literal(value: object) -> bool:
    """Python interns the literals that look like identifiers, and no string that is built at run time."""
    return type(value) is str and sys.intern(value[:1] + value[1:]) is value


def _stamps_of(second: int) -> list[str]:
    times = (time.localtime(second), time.gmtime(second))
    return [str(second), *(time.strftime(form, moment) for form in _TIME_FORMATS for moment in times)]


def _is_temporary(path: str) -> bool:
    folder = paths.enclosing(path, ("/dev/shm", places.temporary_folder()))
    return folder is not None and not paths.within(os.getcwd(), folder)


def _may_be_new(path: str, started_ns: int) -> bool:
    """A setup also makes sure of folders that exist, such as /tmp. Not every file system has birth times."""
    if any(paths.within(folder, path) for folder in (places.temporary_folder(), os.path.expanduser("~"))):
        return False
    return (kernel.birth_time_ns(path) or started_ns) >= started_ns - _CLOCK_SLACK_NS


def find_setup_values(inventory: LibraryInventory, history: History) -> list[LibraryValue]:
    """Return the values that a replacement should take from this rank. Those that it cannot take get a notice."""
    traces = SetupTraces(history)
    own_ids = _own_ids()
    holders: dict[Variable, list[object]] = {}
    candidates: dict[Variable, list[object]] = {}
    wanted = inventory.holders_of(
        VALUE_TYPES, lambda value: traces.shows(value) or _is_candidate(value, own_ids)
    )
    for variable, values in wanted.items():
        for value in values:
            (holders if traces.shows(value) else candidates).setdefault(variable, []).append(value)
    for variable in _STANDARD_STREAMS:
        if type(stream := find(*variable)) is io.TextIOWrapper and traces.shows(stream):
            holders[variable] = [stream]
    return _locate_values(holders, traces) + list(
        itertools.islice(_locate_candidates(candidates), MAX_CANDIDATES)
    )


def _locate_candidates(holders: dict[Variable, list[object]]) -> Iterator[LibraryValue]:
    """Begin with the variables that hold the fewest. One that holds many is a table of names, and no run."""
    for variable, values in sorted(holders.items(), key=lambda item: len(item[1])):
        if len(values) > MAX_VARIABLE_CANDIDATES:
            return
        for route, value in _routes(find(*variable), set(map(id, values))):
            yield LibraryValue(*variable, route, type(value).__name__, text_of(value) or "", used_ids=())


def _locate_values(holders: dict[Variable, list[object]], traces: SetupTraces) -> list[LibraryValue]:
    found: list[LibraryValue] = []
    for variable, values in holders.items():
        unreached = {id(value): value for value in values}
        for route, value in _routes(find(*variable), set(unreached)):
            if len(found) == MAX_VALUES:
                notices.add(_TOO_MANY.format(variable=variable))
                return found
            # A path's own strings are replaced with it.
            for part in (value, *gc.get_referents(value, *gc.get_referents(value))):
                unreached.pop(id(part), None)
            found.append(LibraryValue(*variable, route, type(value).__name__, text_of(value) or ""))
        # A constant name, such as that of the output folder, is the same in the replacement.
        for text in (text_of(value) or "" for value in unreached.values()):
            if os.sep in text and (traces.has_time(text) or _RANDOM_ID.search(os.path.basename(text))):
                notices.add(_UNREACHABLE.format(variable=variable, text=text))
                break
    return found


def _routes(start: object, wanted: set[int]) -> Iterator[tuple[tuple[Step, ...], object]]:
    """Yield each place under `start` that holds an object with one of the `wanted` ids, and that object."""
    pending: deque[tuple[tuple[Step, ...], object]] = deque([((), start)])
    seen: set[int] = set()
    kinds: dict[type, CensusKind] = {}
    while pending and len(seen) < MAX_SEARCHED_OBJECTS:
        route, obj = pending.popleft()
        if id(obj) in wanted:
            yield route, obj
            continue
        cls = type(obj)
        if cls not in kinds:
            kinds[cls], _ = objects.classify(cls)
        if kinds[cls] is not CensusKind.SKIPPED and id(obj) not in seen:
            seen.add(id(obj))
            pending.extend(((*route, step), part) for step, part in steps_from(obj))


class CandidateIds:
    """Notes which ids of the candidates among `values` occur in the paths that the script writes."""

    def __init__(self, values: Sequence[LibraryValue]) -> None:
        self._values = {value[:3]: value for value in values}  # by their place
        self._new_paths: deque[str] = deque(maxlen=_MAX_CHECKED_PATHS)
        self._known_paths: set[str] = set()
        self._index()

    def _index(self) -> None:
        candidates = (value for value in self._values.values() if value.used_ids is not None)
        self._unused = {name for value in candidates for name in ids_in(value.text)}

    def note_write(self, path: str) -> None:
        """Any thread."""
        if path not in self._known_paths:
            self._known_paths.add(path)
            self._new_paths.append(path)

    def update(self, inventory: LibraryInventory, first_new_watch: int) -> list[LibraryValue] | None:
        """Add the candidates of libraries that were just imported, and return all values if any has changed."""
        new = self._find_new(inventory, first_new_watch)
        if new:
            self._values.update((value[:3], value) for value in new)
            self._index()
        used = self._take_used()
        for place, value in self._values.items() if used else ():
            if value.used_ids is not None and (ids := used.intersection(ids_in(value.text))):
                self._values[place] = value._replace(used_ids=tuple(sorted(ids.union(value.used_ids))))
        return list(self._values.values()) if new or used else None

    def _find_new(self, inventory: LibraryInventory, first_watch: int) -> list[LibraryValue]:
        if first_watch == len(inventory.watches):
            return []
        is_wanted = functools.partial(_is_candidate, own_ids=_own_ids())
        holders = inventory.holders_of(_CANDIDATE_TYPES, is_wanted, first_watch)
        room = max(0, MAX_VALUES + MAX_CANDIDATES - len(self._values))
        return list(itertools.islice(_locate_candidates(holders), room))

    def _take_used(self) -> set[str]:
        if not self._new_paths:
            return set()
        written = [self._new_paths.popleft() for _ in range(len(self._new_paths))]
        if len(self._known_paths) > _MAX_CHECKED_PATHS:
            self._known_paths.clear()
        used = {name for path in written for name in self._unused if name in path and not _is_temporary(path)}
        self._unused -= used
        return used
