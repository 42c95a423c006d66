"""Compile the native libraries. `python -m keepstep.native.build` does so in place, for the Python that runs it.

The command leaves a usable library alone, and exits with 1 if one remains unusable.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from keepstep.native.libraries import EXTENSION, LIBRARIES, NativeLibrary, why_unusable

_TIMEOUT_S = 120
# gcc precedes cc, which on a Cray system builds for one processor and links its own libraries.
_COMPILERS = ("gcc", "cc", "clang")


def compile_library(library: NativeLibrary, target: Path) -> None:
    """Write the library to `target`, with the first compiler that succeeds.

    The file is replaced in one step, because running jobs may have mapped it, and several builds may overlap.

    Raises:
        OSError: If no compiler succeeds. `target` is then unchanged.
    """
    compilers = _find_compilers()
    options = [f"-I{library.folder}", *(_python_headers() if library is EXTENSION else ())]
    lines = [f"#include <{source.name}>" for source in library.source_files() if source.suffix == ".c"]
    lines.append(f'__attribute__((used)) static const char keepstep_digest[] = "{library.digest()}";\n')
    partial = target.with_name(f"partial-{secrets.token_hex(8)}.so")
    target.parent.mkdir(parents=True, exist_ok=True)
    if not os.access(target.parent, os.W_OK):
        raise OSError(f"{target.parent} is read-only. Run this as its owner, or install Keepstep again")
    failures = []
    for compiler in compilers:
        # A library to link must follow the source.
        command = [*compiler, *options, "-o", str(partial), "-x", "c", "-", *library.flags]
        try:
            _run_compiler(command, "\n".join(lines))
            partial.replace(target)
            return
        except OSError as error:
            failures.append(f"{compiler[0]} failed: {error}")
        finally:
            partial.unlink(missing_ok=True)
    raise OSError("; ".join(failures))


def _find_compilers() -> list[list[str]]:
    """Return the commands to try. $CC may be a name on PATH, as conda sets it, and may have options."""
    try:
        chosen = shlex.split(os.environ.get("CC", ""))
    except ValueError:
        chosen = []
    # Usually, cc is a link to one of the others.
    found = {os.path.realpath(path): [name] for name in _COMPILERS if (path := shutil.which(name))}
    compilers = [command for command in (chosen, *found.values()) if command]
    if not compilers:
        raise OSError(f"there is no C compiler: $CC is not set, and PATH has none of {', '.join(_COMPILERS)}")
    return compilers


def _python_headers() -> list[str]:
    folders = [sysconfig.get_path("include"), sysconfig.get_path("platinclude")]
    if not os.path.exists(header := os.path.join(folders[0], "Python.h")):
        raise OSError(f"{header} is missing. Install Python's headers, such as the package python3-dev")
    return [f"-I{folder}" for folder in folders]


def _run_compiler(command: list[str], source: str) -> None:
    try:
        done = subprocess.run(
            command, input=source, capture_output=True, errors="replace", timeout=_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise OSError(f"it did not finish within {_TIMEOUT_S} s") from None
    if done.returncode:
        errors = (line for line in done.stderr.splitlines() if "error" in line)
        raise OSError(next(errors, f"exit code {done.returncode}"))


def _build_in_place(library: NativeLibrary) -> None:
    if why_unusable(library) is None:
        return
    compile_library(library, library.path)
    if reason := why_unusable(library):
        raise OSError(reason)
    print(f"built {library.path}")


def main() -> int:
    exit_code = 0
    for library in LIBRARIES:
        try:
            _build_in_place(library)
        except OSError as error:
            print(f"cannot build Keepstep's {library.name}: {error}", file=sys.stderr)
            exit_code = 1
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
