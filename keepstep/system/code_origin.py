"""Tell the script's own source files from those of Keepstep, Python and installed packages."""

from __future__ import annotations

import enum
import functools
import os
import re
import sys
from pathlib import Path

_KEEPSTEP = tuple({f"{path.parents[1]}{os.sep}" for path in (Path(__file__), Path(__file__).resolve())})
_INSTALLED = re.compile(r"/(site|dist)-packages/")
# An agent also reads the stacks of workers that run another interpreter.
_STANDARD_LIBRARY = re.compile(rf"^<frozen|^{re.escape(os.path.dirname(os.__file__))}/|/lib(64)?/python3")
_OWN_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep

# The value of `sys.path` at the last call of `library_folders`, and the result.
_last_search: tuple[list[str], tuple[str, ...]] = ([], ())


class CodeOrigin(enum.Enum):
    """Who wrote a source file."""

    SCRIPT = enum.auto()
    KEEPSTEP = enum.auto()
    INSTALLED = enum.auto()
    STANDARD_LIBRARY = enum.auto()


@functools.lru_cache(maxsize=16384)
def origin_of(path: str) -> CodeOrigin:
    """Classify a code object's or module's file by where it is, or else by where its symbolic links lead."""
    origin = origin_by_name(path)
    if origin is CodeOrigin.SCRIPT and not path.startswith("<"):
        return origin_by_name(os.path.realpath(path))
    return origin


def origin_by_name(path: str) -> CodeOrigin:
    """Classify a file without asking its file system."""
    if path.startswith(_KEEPSTEP):
        return CodeOrigin.KEEPSTEP
    if _INSTALLED.search(path):  # first, because site-packages may be inside the standard library's directory
        return CodeOrigin.INSTALLED
    return CodeOrigin.STANDARD_LIBRARY if _STANDARD_LIBRARY.search(path) else CodeOrigin.SCRIPT


def is_runtime_code(path: str) -> bool:
    """Return whether a file belongs to the Keepstep or the standard library that this process runs."""
    is_standard = path.startswith(_OWN_STANDARD_LIBRARY) and not _INSTALLED.search(path)
    return is_standard or path.startswith(_KEEPSTEP)


def library_folders() -> tuple[str, ...]:
    """Return the directories that this interpreter imports installed code from, each with a final slash.

    Unlike `origin_of`, this is no guess: a `site-packages` counts only while it is on `sys.path`.
    """
    global _last_search
    searched, folders = _last_search
    if searched != sys.path:
        searched = list(sys.path)
        names = [name.rstrip("/") for name in searched if isinstance(name, str) and name.startswith("/")]
        installed = [f"{name}/" for name in names if name.endswith(("/site-packages", "/dist-packages"))]
        folders = (*installed, _OWN_STANDARD_LIBRARY, *_KEEPSTEP)
        _last_search = (searched, folders)
    return folders
