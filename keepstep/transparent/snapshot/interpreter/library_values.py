"""Carries single values of libraries from a rank's setup to its replacement, such as the name of a dated folder.

The census finds these values (`census/setup_values.py`). A snapshot holds only the route to each one, and not the
objects along it, which may own a socket or a thread. So the values cost nothing per step, and cannot fail a capture.

A *candidate* only looks like an id, and may have to differ between processes. So a replacement takes it only if the rank
has used it: in the path of a file, in the journal of the lost step, or in the script's own state.
"""

from __future__ import annotations

import base64
import contextlib
import datetime
import functools
import io
import itertools
import json
import operator
import os
import pathlib
import re
import sys
import types
import uuid
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from keepstep.system.attributes import filled_slots, slots_of
from keepstep.transparent import notices, sandbox
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.sandbox import paths
from keepstep.transparent.snapshot.adopted import write_adopted
from keepstep.transparent.snapshot.modules import find, load, namespace_of
from keepstep.transparent.snapshot.type_rules.caches import caches_one_result, only_result, set_only_result

#: How each type of value is read back from its text. A text file is redirected instead.
_PARSERS: dict[type, Callable[[str], object]] = {
    str: str,
    int: int,
    float: float,
    pathlib.PosixPath: pathlib.PosixPath,
    datetime.datetime: datetime.datetime.fromisoformat,
    uuid.UUID: uuid.UUID,
}
VALUE_TYPES = frozenset({*_PARSERS, io.TextIOWrapper})

MIN_ID_CHARS = 6
_ID = re.compile(r"(?=.*\d)[\w.-]+|[a-zA-Z]+")
_HEXADECIMAL_ID = re.compile(r"[\da-f]{8}[\da-f-]+")

#: One step of a route: "key", "item", "attribute", "slot", "cell" or "result", with a name or an index.
Step = tuple[str, Any]


class LibraryValue(NamedTuple):
    """A value, and the way to it from a library's global or class attribute. Snapshots store these fields in order.

    Attributes:
        used_ids: For a candidate, those of its `ids_in` that the rank has used. None for any other value.
    """

    module: str
    name: str
    route: tuple[Step, ...]
    type_name: str
    text: str
    used_ids: tuple[str, ...] | None = None


def ids_in(text: str) -> list[str]:
    """Return the components of a path that may be random. A hexadecimal one is cut, as libraries do in names."""
    parts = [part for part in text.split(os.sep) if len(part) >= MIN_ID_CHARS and _ID.fullmatch(part)]
    return [part[:8] if _HEXADECIMAL_ID.fullmatch(part) else part for part in parts]


def text_of(value: Any) -> str | None:
    """Return the stored form of a value of `VALUE_TYPES`. That of a file is its path, or None if it is no open log."""
    if type(value) is pathlib.PosixPath:  # it would cache its text, which the census would take for a change
        return str(pathlib.PosixPath(value))
    if type(value) is not io.TextIOWrapper:
        return str(value)
    with contextlib.suppress(OSError, ValueError):
        if value.writable() and not value.readable():
            return os.readlink(f"/proc/self/fd/{value.fileno()}")
    return None


def steps_from(holder: Any) -> Iterator[tuple[Step, object]]:
    """Yield what `holder` refers to in a way that can be followed and changed without running the library's code."""
    cls = type(holder)
    if issubclass(cls, dict):
        items = list(dict.items(holder))
        yield from ((("key", key), value) for key, value in items if type(key) in (str, int))
    elif issubclass(cls, list | tuple):
        base: Any = list if issubclass(cls, list) else tuple
        yield from ((("item", index), item) for index, item in enumerate(base.__iter__(holder)))
    elif cls is types.FunctionType:
        for index, cell in enumerate(holder.__closure__ or ()):
            with contextlib.suppress(ValueError):  # it is empty
                yield ("cell", index), cell.cell_contents
    elif caches_one_result(holder):
        yield ("result", 0), only_result(holder)
    if issubclass(cls, type | types.ModuleType):  # their variables start routes of their own
        return
    attributes = list(namespace_of(holder).items())
    yield from ((("attribute", name), value) for name, value in attributes if type(name) is str)
    yield from ((("slot", name), value) for name, value in filled_slots(holder).items())


def encode(values: Sequence[LibraryValue]) -> str:
    """Candidates are compressed, so that a search of the snapshot for their ids does not find this list."""
    rows: list[object] = [value for value in values if value.used_ids is None]
    if candidates := [value for value in values if value.used_ids is not None]:
        rows.append(base64.b64encode(zlib.compress(json.dumps(candidates).encode())).decode())
    return json.dumps(rows)


def decode(encoded: str) -> list[LibraryValue]:
    rows = json.loads(encoded)
    if rows and type(rows[-1]) is str:
        rows += json.loads(zlib.decompress(base64.b64decode(rows.pop())))
    return [
        value._replace(
            route=tuple((kind, key) for kind, key in value.route),
            used_ids=None if value.used_ids is None else tuple(value.used_ids),
        )
        for value in itertools.starmap(LibraryValue, rows)
    ]


def restore(encoded: str, rank_pages: Sequence[bytes] = ()) -> str:
    """Give this process's libraries the encoded values, and return the encoding of those that they then have.

    Args:
        rank_pages: The rank's snapshot and journal, which show the candidates that it has used.
    """

    @functools.cache
    def is_in_pages(name: str) -> bool:
        return any(name.encode() in page for page in rank_pages)

    return encode([_restore_value(value, is_in_pages) for value in decode(encoded)])


def _restore_value(value: LibraryValue, is_in_pages: Callable[[str], bool]) -> LibraryValue:
    """Return the value that is in force afterwards."""
    is_late = value.used_ids is not None and value.module not in sys.modules
    if is_late and (value.used_ids or any(map(is_in_pages, ids_in(value.text)))):
        # The rank has imported it during training, and the script's next import would draw another id.
        with contextlib.suppress(Exception):
            load(value.module)
    along = [find(value.module, value.name)]
    for step in value.route:
        along.append(dict(steps_from(along[-1])).get(step, EMPTY))
    own = along.pop()
    own_text = text_of(own) if type(own) in VALUE_TYPES and type(own).__name__ == value.type_name else None
    if own_text is None or own_text == value.text:
        return value
    kept = value._replace(text=own_text)
    if type(own) is io.TextIOWrapper:
        return value if sandbox.has_dropped(own.fileno()) and _redirect(own, value.text) else kept
    if value.used_ids is not None:
        differing = set(value.text.split(os.sep)) - set(own_text.split(os.sep))
        ids = sorted(name for part in differing for name in ids_in(part))
        if not ids or len(ids) < len(differing):
            return kept
        if not all(name in value.used_ids or is_in_pages(name) for name in ids):
            return kept
        value = value._replace(used_ids=tuple(sorted({*value.used_ids, *ids})))
    if _names_own_files(own_text, value.text):
        return kept
    new = _PARSERS[type(own)](value.text)
    for holder, step in zip(reversed(along), reversed(value.route), strict=True):
        if (new := _put(holder, step, new)) is holder:
            return value
    write_adopted(value.module, value.name, new)
    return value


def _names_own_files(own: str, theirs: str) -> bool:
    """Return whether `own` leads to files that outlast the sandbox, such as a temporary folder or a node's cache."""
    if any(own in os.path.basename(folder) for folder in sandbox.kept_directories()):
        return True
    own_parts = own.split(os.sep)
    equal_parts = list(itertools.takewhile(bool, map(operator.eq, own_parts, theirs.split(os.sep))))
    first_own_name = os.sep.join(own_parts[: len(equal_parts) + 1])
    return paths.status(os.path.abspath(first_own_name)) is not None


def _put(holder: Any, step: Step, value: object) -> object:
    """Set what `step` leads to. Returns `holder`, or its successor if it is a tuple."""
    kind, key = step
    if kind == "item" and issubclass(type(holder), tuple):
        items = list(tuple.__iter__(holder))
        items[key] = value
        return tuple.__new__(type(holder), items)
    if kind == "item":
        list.__setitem__(holder, key, value)
    elif kind == "key":
        dict.__setitem__(holder, key, value)
    elif kind == "attribute":
        namespace_of(holder)[key] = value
    elif kind == "slot":
        slots_of(type(holder))[key].__set__(holder, value)
    elif kind == "cell":
        holder.__closure__[key].cell_contents = value
    else:
        set_only_result(holder, value)
    return holder


def _redirect(log: io.TextIOWrapper, path: str) -> bool:
    """Have `log` continue the rank's file, and return whether that worked."""
    descriptor = log.fileno()
    try:
        log.flush()
        # Other ranks may write to the same file, so the end is the only safe position.
        real = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
    except OSError as error:
        notices.add(f"a replacement cannot continue the log {path}, so its lines are lost: {error.strerror}")
        return False
    os.dup2(real, descriptor, inheritable=os.get_inheritable(descriptor))
    os.close(real)
    return True
