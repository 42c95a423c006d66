"""Patches the import system, which does not use Python's file functions, to record and to supply modules."""

from __future__ import annotations

import importlib.util
import linecache
import os
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from typing import Any, Protocol

from keepstep.patching.patches import Patches


class ModuleSource(Protocol):
    """Learns about imports, and may overrule them."""

    def module_loads(self, module: str, path: str) -> bytes | None:
        """Return the text to run instead of the file's, if any."""

    def module_searched(self, module: str, spec: ModuleSpec | None) -> ModuleSpec | None:
        """Return the result of a search of `sys.path` or of a package, which has found `spec`."""


def install(source: ModuleSource, patches: Patches) -> None:
    """Route imports through `source`. Neither patch has a frame on the stack while a module's code runs."""
    search = vars(PathFinder)["find_spec"].__func__

    def get_code(original: Any, loader: SourceFileLoader, fullname: str) -> Any:
        text = source.module_loads(loader.name, os.path.abspath(loader.path))
        if text is None:
            return original(loader, fullname)
        # Tracebacks, TorchScript and Triton read the source from this cache. An entry without a time stays valid.
        lines = [f"{line}\n" for line in importlib.util.decode_source(text).removesuffix("\n").split("\n")]
        linecache.cache[loader.path] = (len(text), None, lines, loader.path)
        return loader.source_to_code(text, loader.path)

    def find_spec(cls: type, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = search(cls, fullname, path, target)
        # A caller that searches directories of its own for a top-level name does not import that module.
        if patches.active and (path is None or "." in fullname):
            try:
                return source.module_searched(fullname, spec)
            except Exception as error:
                patches.report(error)
        return spec

    patches.method(SourceFileLoader, "get_code", get_code)
    patches.assign(PathFinder, "find_spec", classmethod(find_spec))


def spec_of_recorded(module: str, files: dict[str, str], directory: str) -> ModuleSpec | None:
    """Return the spec of a module or a namespace package that is gone. `files` has the rank's modules."""
    if module in files:
        return importlib.util.spec_from_file_location(module, os.path.join(directory, files[module]))
    for other, name in files.items():
        if other.startswith(f"{module}."):
            parts = os.path.join(directory, name).removesuffix("/__init__.py").split("/")
            spec = ModuleSpec(module, None, is_package=True)
            spec.submodule_search_locations = ["/".join(parts[: module.count(".") - other.count(".")])]
            return spec
    return None
