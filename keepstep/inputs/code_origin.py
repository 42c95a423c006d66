"""Tell the script's own source files from those of Keepstep, Python and installed packages."""

from __future__ import annotations

import enum
import functools
import os
import re
from pathlib import Path

_KEEPSTEP = tuple({f"{path.parents[1]}{os.sep}" for path in (Path(__file__), Path(__file__).resolve())})
_INSTALLED = re.compile(r"/(site|dist)-packages/")
# An agent also reads the stacks of workers that run another interpreter.
_STANDARD_LIBRARY = re.compile(rf"^<frozen|^{re.escape(os.path.dirname(os.__file__))}/|/lib(64)?/python3")


class CodeOrigin(enum.Enum):
    """Who wrote a source file."""

    SCRIPT = enum.auto()
    KEEPSTEP = enum.auto()
    INSTALLED = enum.auto()
    STANDARD_LIBRARY = enum.auto()


@functools.lru_cache(maxsize=16384)
def origin_of(path: str) -> CodeOrigin:
    """Classify a code object's or module's file by where it is, or else by where its symbolic links lead."""
    origin = _origin_by_name(path)
    if origin is CodeOrigin.SCRIPT and not path.startswith("<"):
        return _origin_by_name(os.path.realpath(path))
    return origin


def _origin_by_name(path: str) -> CodeOrigin:
    if path.startswith(_KEEPSTEP):
        return CodeOrigin.KEEPSTEP
    if _INSTALLED.search(path):  # first, because site-packages may be inside the standard library's directory
        return CodeOrigin.INSTALLED
    return CodeOrigin.STANDARD_LIBRARY if _STANDARD_LIBRARY.search(path) else CodeOrigin.SCRIPT
