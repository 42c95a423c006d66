"""Check that the training script, module or program exists before anything is started."""

from __future__ import annotations

import ast
import importlib.util
import os
import shutil
import warnings
from collections.abc import Iterable, Mapping, Sequence
from importlib.machinery import PathFinder, all_suffixes
from pathlib import Path

from keepstep.core.launch import Launch
from keepstep.errors import UsageError
from keepstep.system.paths import exists, is_dir, is_file

LAUNCHERS = ("torchrun", "accelerate", "deepspeed", "trl", "fabric")
_MAX_HEAD_BYTES = 256
_ELF = b"\x7fELF"


def is_command(script: str, given: Mapping[str, str | None]) -> bool:
    """Return whether SCRIPT is a launcher or a shell script. A file that Python can run is neither."""
    if script.endswith(".py") or any(given.get(key) for key in ("module", "no_python", "run_path")):
        return False
    if not os.path.isfile(script):
        return shutil.which(script) is not None
    head = first_line(script)
    if head.startswith(_ELF):
        return True
    if not (b"python" not in head if head.startswith(b"#!") else script.endswith((".sh", ".bash"))):
        return False
    try:
        with warnings.catch_warnings(action="ignore"):
            ast.parse(Path(script).read_bytes())  # some of pip's Python programs begin with #!/bin/sh
    except (SyntaxError, ValueError):
        return True
    except OSError:
        return False
    return script.endswith((".sh", ".bash"))


def executable_command(words: Sequence[str]) -> list[str]:
    """Return the arguments that run a command, whose file need be neither executable nor on PATH."""
    if not os.path.isfile(words[0]):
        return list(words)
    head, command = first_line(words[0]), [words[0] if os.sep in words[0] else f"./{words[0]}", *words[1:]]
    if head.startswith(b"#!"):
        return [*os.fsdecode(head[2:]).strip().split(maxsplit=1), *command]
    return command if head.startswith(_ELF) else [shutil.which("bash") or "sh", *command]


def first_line(path: str) -> bytes:
    """Return the beginning of a file's first line, or nothing if it cannot be read."""
    try:
        with open(path, "rb") as file:
            return file.readline(_MAX_HEAD_BYTES)
    except OSError:
        return b""


def check_script(script: str, launch: Launch) -> None:
    """Raise UsageError if the script, module or program cannot be run."""
    if launch == "module":
        _check_module(script)
        return
    if launch == "program":
        if shutil.which(script) is None:
            raise UsageError(f"there is no executable program {script}")
        return
    path = Path(script)
    if not exists(path):
        also = "" if path.suffix or os.sep in script else ", and no such program on PATH"
        raise UsageError(f"there is no script {script}{also}")
    if not is_file(path):
        raise UsageError(f"{script} is not a file: pass the path of the training script")
    if not os.access(path, os.R_OK):
        raise UsageError(f"cannot read {script}: permission denied")


def _check_module(name: str) -> None:
    """Locate a module like `python -m`, but without imports, which may be slow or have side effects."""
    top, *parts = name.split(".")
    try:
        # The working directory is on a worker's sys.path, but not necessarily on the launcher's.
        spec = PathFinder.find_spec(top, [str(Path.cwd())]) or importlib.util.find_spec(top)
    except (ImportError, ValueError):
        spec = None
    if spec is None:
        raise UsageError(f"there is no module {name}")
    folders = [Path(folder) for folder in spec.submodule_search_locations or ()]
    for depth, part in enumerate(parts, 1):
        is_module = _has_module(folders, part)
        folders = [folder / part for folder in folders if is_dir(folder / part)]
        if not folders and not (is_module and depth == len(parts)):
            raise UsageError(
                f"there is no module {name}: {'.'.join([top, *parts[: depth - 1]])} has no {part}"
            )
        if is_module and not _has_module(folders, "__init__"):
            folders = []  # a module takes precedence over a namespace package
    if folders and not _has_module(folders, "__main__"):
        raise UsageError(f"{name} is a package without __main__: pass its training module")


def _has_module(folders: Iterable[Path], name: str) -> bool:
    return any(is_file(folder / f"{name}{suffix}") for folder in folders for suffix in all_suffixes())
