"""Finds out which code has asked for a file operation. Each function looks at the calling thread's stack."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from types import CodeType
from typing import NamedTuple

from keepstep.system.code_origin import CodeOrigin, origin_of

_PATCHES = ("keepstep.patching.", "keepstep.transparent.journal.", "keepstep.transparent.undo.")


class _Caller(NamedTuple):
    module: str
    code: CodeType

    @property
    def package(self) -> str:
        return self.module.partition(".")[0]


def _callers() -> Iterator[_Caller]:
    """Yield the running functions, innermost first."""
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        yield _Caller(str(frame.f_globals.get("__name__")), frame.f_code)


def is_called_by(*names: str) -> bool:
    """Whether the stack has any of `names`: a top-level package, or a function in one, as in `shutil.copy`."""
    for caller in _callers():
        if caller.package in names or f"{caller.package}.{caller.code.co_name}" in names:
            return True
    return False


def nearest_package() -> str | None:
    """Return the package of the innermost caller, other than the standard library and the patches in between."""
    for caller in _callers():
        if caller.package not in sys.stdlib_module_names and not caller.module.startswith(_PATCHES):
            return caller.package
    return None


def is_inside_library(name: str) -> bool:
    """Whether a library, or another's integration of it, is at work below the script's innermost function."""
    for caller in _callers():
        if origin_of(caller.code.co_filename) is CodeOrigin.SCRIPT:
            return False
        if name in caller.module.split("."):
            return True
    return False


def tolerates_existing_file() -> bool:
    """Whether the caller may go on if the file that it creates exists, as `os.makedirs` does with `exist_ok`."""
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        is_standard = origin_of(frame.f_code.co_filename) is CodeOrigin.STANDARD_LIBRARY
        if is_standard and "exist_ok" in frame.f_code.co_varnames and frame.f_locals.get("exist_ok"):
            return True
    return expects_existing_file()


def expects_existing_file() -> bool:
    """Guess whether the caller handles a failure of `mkdir`, from the exceptions that its function names."""
    for caller in _callers():
        if caller.package != "keepstep" and caller.package not in sys.stdlib_module_names:
            return not {"FileExistsError", "OSError"}.isdisjoint(caller.code.co_names)
    return False
