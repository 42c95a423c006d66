"""HDF5 and LMDB: a replacement opens read-only databases again."""

from __future__ import annotations

import io
import sys
from typing import Any

from keepstep.patching.declarations import Integration
from keepstep.transparent.sandbox.native import READ, FileFunction, register_file_functions
from keepstep.transparent.snapshot.modules import load, namespace_of
from keepstep.transparent.snapshot.rules import SnapshotRule, UncopyableError, register_rule

_READ_ONLY_FIX = "Open it read-only, or close it before optimizer.step()."


class _Hdf5Objects(SnapshotRule):
    """A file, group or dataset of h5py. Its state is the file's path and its own, or None if it is closed."""

    why_rest_is_left_out = "handles and caches of a file that is only read"

    def capture(self, obj: Any) -> object:
        if not obj.id.valid:
            return None
        file = obj.file
        if file.mode != "r":
            raise UncopyableError(f"the HDF5 file {file.filename} is open for writing", _READ_ONLY_FIX)
        if file.driver == "fileobj":
            raise UncopyableError("this HDF5 file is read from a file object", "Open it by its path.")
        return file.filename, obj.name, bool(file.swmr_mode)

    def create(self, cls: type, state: Any, existing: Any) -> object:
        if existing is not None and _has_state(self, existing, state):
            return existing
        h5py = load("h5py")
        if state is None:
            with h5py.File(io.BytesIO(), "w") as file:
                made = file.create_dataset("closed", (), "u1") if issubclass(cls, h5py.Dataset) else file
        else:
            file = h5py.File(state[0], "r", swmr=state[2])
            made = file if issubclass(cls, h5py.File) else file[state[1]]
        obj: object = object.__new__(cls)
        namespace_of(obj).update(namespace_of(made))
        return obj


class _LmdbEnvironments(SnapshotRule):
    """An LMDB database. Its state is its path and options."""

    def applies(self, obj: Any) -> bool:
        # The type does not name its module.
        return type(obj) is getattr(sys.modules.get("lmdb"), "Environment", None)

    def capture(self, obj: Any) -> object:
        try:
            path, flags = obj.path(), obj.flags()
        except sys.modules["lmdb"].Error:
            raise UncopyableError("this LMDB database is closed", "Delete the variable.") from None
        if not flags["readonly"]:
            raise UncopyableError(f"the LMDB database {path} is open for writing", _READ_ONLY_FIX)
        return path, (*flags.items(), ("max_readers", obj.max_readers()))

    def create(self, cls: type, state: Any, existing: Any) -> object:
        if existing is not None and _has_state(self, existing, state):
            return existing
        return cls(state[0], **dict(state[1]))


def _has_state(rule: SnapshotRule, obj: Any, state: Any) -> bool:
    try:
        return rule.capture(obj) == state
    except UncopyableError:
        return False


def _declare_h5py() -> None:
    register_file_functions("h5py", FileFunction("File.__init__", 1, "name", READ, "mode"))
    register_rule("h5py._hl.base.HLObject", _Hdf5Objects())


INTEGRATIONS = (
    Integration(
        name="h5py",
        distributions=("h5py",),
        tested=("3.16",),
        purpose="Opens read-only files again, and keeps warm-ups and drills from writing files.",
        declare=_declare_h5py,
    ),
    Integration(
        name="LMDB",
        distributions=("lmdb",),
        tested=("3.0", "3.1"),
        purpose="Opens read-only databases again.",
        declare=lambda: register_rule("builtins.Environment", _LmdbEnvironments()),
    ),
)
