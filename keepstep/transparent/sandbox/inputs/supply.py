"""Chooses what a warm-up reads in place of an input that has changed or is gone."""

from __future__ import annotations

import collections
import os
import threading

from keepstep.core.worker.input_policy import FileChange, InputOutcome
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.history import History, name_key
from keepstep.transparent.sandbox.inputs import start_checkpoints
from keepstep.transparent.sandbox.inputs.comparison import InputFinding
from keepstep.transparent.sandbox.inputs.known import KnownInputs
from keepstep.transparent.sandbox.inputs.record import InputFile, InputKind, unpack
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.worker.process.inputs.setup_inputs import holds_settings


class InputSupply:
    """Finds stand-ins for the known record. Paths are absolute, and spelled as the script does.

    Args:
        scratch: A directory for the stored contents that the script opens.

    Attributes:
        hides_edits: False in a resume, which gets the user's edits and reports them.
        hides_removals: False in a resume that applies changes, for which a removed configuration is one.
        is_in_setup: False once the script runs a later step segment, in which the rank read the files afresh.
        links: The stand-ins that are symbolic links, although they stand for regular files.
    """

    def __init__(self, known: KnownInputs, scratch: str) -> None:
        self.hides_edits = True
        self.hides_removals = True
        self.is_in_setup = True
        self.links: set[str] = set()
        self._check = known.check
        self._stand_ins = known.stand_ins
        self._busy_threads: set[int] = set()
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
            if paths.status(path) or self.stand_in(path, opens=False)
        )

    def stand_in(self, path: str, *, opens: bool) -> str | None:
        """Return the location to use instead of `path`, or None for the real file.

        Args:
            opens: False if the script only asks whether the file exists.
        """
        # Finding the libraries' caches takes lookups, which come here again.
        if (thread := threading.get_ident()) in self._busy_threads:
            return None
        self._busy_threads.add(thread)
        try:
            return self._find_stand_in(path, opens=opens)
        finally:
            self._busy_threads.discard(thread)

    def _find_stand_in(self, path: str, *, opens: bool) -> str | None:
        check = self._check
        name = check.name_of(path)
        file = check.record.files.get(name)
        if file is None:
            return self._for_other_path(path)
        if file.kind is InputKind.LIBRARY or not (self.is_in_setup or file.is_later):
            return None
        finding = self._for_this_lookup(check.for_next_read(name, file), opens=opens)
        outcome = finding.decision.outcome
        location = None
        if file.is_held:
            if finding.is_kept and (location := check.kept_location(file)) is not None:
                self.links.add(location)
        elif outcome is InputOutcome.SUPPLY:
            location = self._stored_copy(path, file)
        elif outcome is InputOutcome.SUBSTITUTE and finding.facts.change is FileChange.MISSING:
            location = check.rotations.successor_of(path)
        if location is not None and opens:
            self._stand_ins[name] = finding
        return location

    def _for_this_lookup(self, finding: InputFinding, *, opens: bool) -> InputFinding:
        """Leave out the facts that concern other processes, and what a resume must see."""
        facts = finding.facts
        if facts.change is not FileChange.MISSING or finding.file.kind is InputKind.MODULE:
            may_supply = self.hides_edits
        elif self.hides_removals or not holds_settings(finding.name):
            may_supply = True
        else:  # a configuration that went with its checkpoint was not removed by the user
            may_supply = self._check.rotations.successor_of(self._check.path_of(finding.name)) is not None
        facts = facts._replace(
            can_supply=facts.can_supply and may_supply,
            is_imported_by_children=False,
            # A script that opens the file without asking would only fail.
            has_lost_directory=facts.has_lost_directory and not opens,
        )
        return finding._replace(facts=facts)

    def _for_other_path(self, path: str) -> str | None:
        """Find the stand-in of a directory, or of a checkpoint's file that the rank has not read."""
        check = self._check
        if self._history.first_commit_ns is None or paths.status(path):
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
        if (successor := check.rotations.successor_of(path, is_checkpoint=is_checkpoint)) is not None:
            return successor if self.is_in_setup or self._leads_to_stand_in(path) else None
        if not self._leads_to_stand_in(path):
            return None
        paths.make_directories(empty := f"{self._scratch}/empty")
        return empty

    def _leads_to_stand_in(self, folder: str) -> bool:
        return any(self._find_stand_in(path, opens=False) for path in self._children.get(folder, ()))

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
