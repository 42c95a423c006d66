"""Patches the import system, which does not use Python's file functions, to record and to supply modules."""

from __future__ import annotations

import importlib.util
import linecache
import os
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from typing import Any

from keepstep.core.launch import MODEL_AWARE
from keepstep.core.worker.input_policy import FileChange
from keepstep.patching.patches import Patches
from keepstep.system.code_origin import CodeOrigin, is_runtime_code, origin_of
from keepstep.transparent.sandbox.inputs.known import KnownInputs
from keepstep.transparent.sandbox.inputs.reads import InputReads
from keepstep.transparent.sandbox.inputs.record import InputFile, InputKind, unpack
from keepstep.transparent.sandbox.inputs.recording import MAX_FILES
from keepstep.transparent.sandbox.inputs.supply import InputSupply
from keepstep.worker.process import mode


class ModuleImports:
    """Learns about imports, and may overrule them. `get_supply` returns None unless the process warms up.

    Attributes:
        supplies_modules: Whether imports get the rank's versions. That outlasts the warm-up.
        supplied_texts: By path, the modules that the process runs in another version than their files have.
    """

    def __init__(
        self, known: KnownInputs, reads: InputReads, get_supply: Callable[[], InputSupply | None]
    ) -> None:
        self.supplies_modules = False
        self.supplied_texts: dict[str, bytes] = {}
        self._known = known
        self._reads = reads
        self._get_supply = get_supply
        self._imported: set[str] = set()
        self._patches: Patches | None = None

    def watch(self) -> None:
        """Install the patches. Later calls do nothing."""
        if self._patches is None:
            self._patches = Patches(on_error=self._known.note_error)
            _install(self, self._patches)

    def stop(self) -> None:
        if self._patches is not None:
            self._patches.remove()

    def _is_repeating_setup(self) -> bool:
        return (supply := self._get_supply()) is not None and supply.is_in_setup

    def module_loads(self, module: str, path: str) -> bytes | None:
        """Record a module, or return the rank's text if its file has changed."""
        known = self._known
        check = known.check
        if mode.chosen() == MODEL_AWARE:
            self.stop()
            return None
        if origin_of(path) is not CodeOrigin.SCRIPT:
            if not is_runtime_code(path):
                check.note_loaded(path)
            return None
        name = check.name_of(path)
        is_reload = name in self._imported and not self._is_repeating_setup()
        self._imported.add(name)
        file = known.own.files.get(name) or self._moved_module(module)
        if file is not None and check.change_of(name, file) is not FileChange.NONE:
            if is_reload and file.kind is not InputKind.DATA:
                known.problems[f"the script has loaded {name} again after it was edited"] = None
            elif self.supplies_modules and check.is_stored(file):
                known.stand_ins[name] = check.for_next_read(name, file)
                self.supplied_texts[path] = unpack(check.record.contents[file.digest])
                return self.supplied_texts[path]
        self._reads.note_read(path, module=module)
        return None

    def _moved_module(self, module: str) -> InputFile | None:
        """Return the rank's version of a module that the warm-up finds elsewhere, as behind a link that has changed."""
        own = self._known.own
        file = own.files.get(own.modules.get(module, ""))
        return None if file is None or file.is_generated or self._get_supply() is None else file

    def module_searched(self, module: str, spec: ModuleSpec | None) -> ModuleSpec | None:
        """Let a warm-up find the modules that the rank's setup has found, and miss those that it has missed."""
        own = self._known.own
        if (recording := self._reads.recording) is not None and self._reads.is_in_setup:
            missing = recording.record.missing_modules
            if spec is not None:
                missing.discard(module)
            elif len(missing) < MAX_FILES:
                missing.add(module)
        if not self.supplies_modules:
            return spec
        if module in own.missing_modules and self._is_repeating_setup():
            return None
        # A package that was removed often leaves a directory with its bytecode, which looks like a namespace.
        if spec is not None and (spec.origin is not None or module not in own.modules):
            return spec
        gone = {
            other: name
            for other, name in own.modules.copy().items()
            if f"{other}.".startswith(f"{module}.") and self._is_gone(name)
        }
        return _spec_of_recorded(module, gone, self._known.check.directory) or spec

    def _is_gone(self, name: str) -> bool:
        check = self._known.check
        file = self._known.own.files.get(name)
        if file is None or file.kind is not InputKind.MODULE or not check.is_stored(file):
            return False
        return check.change_of(name, file) is FileChange.MISSING


def _install(source: ModuleImports, patches: Patches) -> None:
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


def _spec_of_recorded(module: str, files: dict[str, str], directory: str) -> ModuleSpec | None:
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
