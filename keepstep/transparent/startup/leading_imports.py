"""Reads from a script's source what it does before it imports torch. Must not import torch.

In a forked process, torch is imported before the script's first line. That equals a normal start only if the lines
before `import torch` cannot affect that import, or notice it. So they may only import modules and define constants.
"""

from __future__ import annotations

import ast
import importlib.util
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path

# These neither look for torch nor configure it, and torch imports the two packages itself.
_INDEPENDENT = sys.stdlib_module_names | {"numpy", "typing_extensions"}


class NotForkableError(Exception):
    """A forked process could differ from one that starts normally. The message says why."""


def script_path_entries(command: Sequence[str]) -> list[str]:
    """Return what Python puts at the start of `sys.path` for `[python, -u, ...]`."""
    if sys.flags.safe_path:
        return []
    return [os.getcwd() if command[2] == "-m" else os.path.dirname(os.path.realpath(command[2]))]


def leading_imports(command: Sequence[str]) -> list[str]:
    """Return the independent modules that `[python, -u, ...]` imports before torch, in its order.

    Imports of other modules are followed into their source. No code is run.

    Raises:
        NotForkableError: If anything else precedes the import of torch.
    """
    reader = _SourceReader()
    path = sys.path[:]
    entries = script_path_entries(command)
    sys.path[: len(entries)] = entries
    try:
        if command[2] == "-m":
            has_torch = reader.follow_from(command[3], ["__main__"])
        else:
            has_torch = reader.read(command[2], package=None)
    except (OSError, SyntaxError, ValueError, ImportError, RecursionError) as error:
        raise NotForkableError(f"the script's imports cannot be followed ({error})") from None
    finally:
        sys.path[:] = path
    if not has_torch:
        raise NotForkableError("the script does not import torch")
    return reader.independent


class _SourceReader:
    """Follows imports in the order in which Python runs them. The public methods return whether they reach torch."""

    def __init__(self) -> None:
        self.independent: list[str] = []
        self._visited: dict[str, list[str]] = {}  # the directories of each module's submodules

    def read(self, path: str, package: str | None) -> bool:
        for statement in ast.parse(Path(path).read_bytes(), path).body:
            match statement:
                case ast.Import(names=aliases):
                    if any(self.follow(alias.name) for alias in aliases):
                        return True
                case ast.ImportFrom(module=module, names=aliases, level=level):
                    name = importlib.util.resolve_name("." * level + (module or ""), package)
                    if self.follow_from(name, [alias.name for alias in aliases]):
                        return True
                case ast.Expr(value=ast.Constant()) | ast.Assign(targets=[ast.Name()], value=ast.Constant()):
                    pass
                case _:
                    raise NotForkableError(f"line {statement.lineno} of {path} runs before `import torch`")
        return False

    def follow_from(self, name: str, members: Sequence[str]) -> bool:
        if self.follow(name):
            return True
        submodules = (f"{name}.{member}" for member in members)
        return any(self._find(submodule) is not None and self.follow(submodule) for submodule in submodules)

    def follow(self, name: str) -> bool:
        top_level = name.partition(".")[0]
        if top_level == "torch":
            return True
        if top_level in _INDEPENDENT:
            self.independent.append(name)
            return False
        if "." in name and self.follow(name.rpartition(".")[0]):
            return True
        if name in self._visited:
            return False
        if (spec := self._find(name)) is None:
            raise ImportError(f"no module named {name}")
        self._visited[name] = list(spec.submodule_search_locations or ())
        is_package = spec.submodule_search_locations is not None
        if is_package and spec.origin is None:  # a namespace package has no code
            return False
        if spec.origin is None or type(spec.loader) is not SourceFileLoader:
            raise NotForkableError(f"{name} is loaded before torch")
        return self.read(spec.origin, package=name if is_package else name.rpartition(".")[0])

    def _find(self, name: str) -> ModuleSpec | None:
        parent, _, last = name.rpartition(".")
        if not parent:
            return importlib.util.find_spec(name)
        # With the full name, the search would need the parent to be imported.
        return PathFinder.find_spec(last, self._visited.get(parent, []))
