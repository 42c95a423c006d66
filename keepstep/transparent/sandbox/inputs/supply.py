"""Chooses what a warm-up reads in place of an input that has changed or is gone."""

from __future__ import annotations

import collections
import os
import threading

from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import History, name_key
from keepstep.transparent.sandbox.inputs import start_checkpoints
from keepstep.transparent.sandbox.inputs.comparison import InputCheck, InputState
from keepstep.transparent.sandbox.inputs.record import InputFile, InputKind, unpack
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.worker.process.setup_inputs import holds_settings


class InputSupply:
    """Finds stand-ins for the record of `check`. Paths are absolute, and spelled as the script does.

    Args:
        scratch: A directory for the stored contents that the script opens.

    Attributes:
        hides_edits: False in a resume, which gets the user's edits and reports them.
        hides_removals: False in a resume that applies changes, for which a removed configuration is one.
        is_in_setup: False once the script runs a later step segment, in which the rank read the files afresh.
    """

    def __init__(self, check: InputCheck, scratch: str) -> None:
        self.hides_edits = True
        self.hides_removals = True
        self.is_in_setup = True
        self._check = check
        self._scratch = scratch
        self._history = History(0)
        self._children: dict[str, set[str]] = {}  # for each directory that leads to an input

    def load(self, history: History) -> None:
        """Call when the check has a new record, which is that of `history`."""
        children: dict[str, set[str]] = collections.defaultdict(set)
        for name, file in self._check.record.files.items():
            if file.kind is not InputKind.LIBRARY and not file.is_generated:
                path = self._check.path_of(name)
                while (folder := os.path.dirname(path)) != path and path not in children[folder]:
                    children[folder].add(path)
                    path = folder
        self._history = history
        self._children = dict(children)

    def precedes_job(self, path: str) -> bool:
        """Return whether `path` is an input or leads to one. An editor or a checkout makes such a file look new."""
        return path in self._children.get(os.path.dirname(path), ())

    def names_in(self, folder: str) -> list[str]:
        """Return the names in a directory that lead to inputs, apart from those that a warm-up cannot get."""
        return sorted(
            os.path.basename(path)
            for path in self._children.get(folder, ())
            if paths.status(self._check.real(path)) or self.stand_in(path, opens=False)
        )

    def stand_in(self, path: str, *, opens: bool) -> str | None:
        """Return the location to use instead of `path`, or None for the real file.

        Args:
            opens: False if the script only asks whether the file exists.
        """
        check = self._check
        name = check.name_of(path)
        file = check.record.files.get(name)
        if file is None:
            return self._for_other_path(path)
        if file.kind is InputKind.LIBRARY or file.is_held or not (self.is_in_setup or file.is_later):
            return None
        state = check.state_of(name, file)
        if state is InputState.SAME:
            return None
        prefers_stored = check.is_stored(file) and start_checkpoints.decides_position(name)
        if state is InputState.CHANGED:
            if not self.hides_edits or (check.is_saved_again(name, file) and not prefers_stored):
                return None
        elif (successor := check.successor_of(path)) is not None:
            if not prefers_stored and paths.status(check.real(successor)):
                return check.real(successor)
        elif not self._restores_removed(path, file, opens=opens):
            return None
        return self._stored_copy(path, file) if check.is_stored(file) else None

    def _restores_removed(self, path: str, file: InputFile, *, opens: bool) -> bool:
        if file.is_generated:
            return False
        if file.kind is InputKind.MODULE:
            return self.hides_edits
        if holds_settings(path):
            return self.hides_removals
        return opens or not self._check.has_lost_directory(self._check.name_of(path), file)

    def _for_other_path(self, path: str) -> str | None:
        """Find the stand-in of a directory, or of a checkpoint's file that the rank has not read."""
        check = self._check
        if self._history.first_commit_ns is None or paths.status(check.real(path)):
            return None
        key = name_key(path, check.directory)
        if key in self._history.missed:
            return None
        # Often only one rank reads the checkpoint, and the others merely check that it exists.
        is_checkpoint = (
            self.is_in_setup
            and key in self._history.found
            and path not in self._children
            and start_checkpoints.has_checkpoint_name(check.name_of(path))
        )
        if (successor := check.successor_of(path, is_checkpoint=is_checkpoint)) is not None:
            return check.real(successor) if self.is_in_setup or self._leads_to_stand_in(path) else None
        if not self._leads_to_stand_in(path):
            return None
        paths.make_directories(empty := f"{self._scratch}/empty")
        return empty

    def _leads_to_stand_in(self, folder: str) -> bool:
        return any(self.stand_in(path, opens=False) for path in self._children.get(folder, ()))

    def _stored_copy(self, path: str, file: InputFile) -> str:
        copy = f"{self._scratch}/{file.digest}/{os.path.basename(path)}"
        if paths.status(copy) is None:
            paths.make_directories(os.path.dirname(copy))
            # Threads and forked children may need the same copy.
            partial = f"{self._scratch}/{threading.get_native_id()}"
            with files.open(partial, "wb") as opened:
                opened.write(unpack(self._check.record.contents[file.digest]))
            posix.utime(partial, ns=(file.stamp.modified_ns,) * 2)  # libraries name their caches after it
            posix.rename(partial, copy)
        return copy
