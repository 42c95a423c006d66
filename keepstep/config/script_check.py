"""Check that the training script, module or program exists before anything is started."""

from __future__ import annotations

import importlib.util
import os
import shutil
from collections.abc import Iterable
from importlib.machinery import PathFinder, all_suffixes
from pathlib import Path
from typing import Literal

from keepstep.errors import UsageError

Launch = Literal["script", "module", "program"]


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
    if not path.exists():
        raise UsageError(f"there is no script {script}")
    if not path.is_file():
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
        is_file = _has_module(folders, part)
        folders = [folder / part for folder in folders if (folder / part).is_dir()]
        if not folders and not (is_file and depth == len(parts)):
            raise UsageError(
                f"there is no module {name}: {'.'.join([top, *parts[: depth - 1]])} has no {part}"
            )
        if is_file and not _has_module(folders, "__init__"):
            folders = []  # a module takes precedence over a namespace package
    if folders and not _has_module(folders, "__main__"):
        raise UsageError(f"{name} is a package without __main__: pass its training module")


def _has_module(folders: Iterable[Path], name: str) -> bool:
    return any((folder / f"{name}{suffix}").is_file() for folder in folders for suffix in all_suffixes())
