"""Compares a rank's inputs with this node's files, and with what this process has read."""

from __future__ import annotations

import contextlib
import enum
import os
import platform
import sys
from collections.abc import Callable

from keepstep.transparent.sandbox import kernel, paths
from keepstep.transparent.sandbox.inputs import start_checkpoints
from keepstep.transparent.sandbox.inputs.record import (
    WHOLE,
    WITHOUT_SECRETS,
    FileStamp,
    InputFile,
    InputKind,
    InputRecord,
    digest_of,
    stamp_of,
)
from keepstep.transparent.sandbox.inputs.start_checkpoints import Rotation
from keepstep.transparent.sandbox.originals import posix
from keepstep.worker.process.setup_inputs import holds_settings, recorded_name

_INSTALLED = "-packages/"
_MAX_OTHER_RESULTS = 10_000  # for held files, which come and go for as long as the job runs


class InputState(enum.Enum):
    """How a file compares with the version that the rank has read."""

    SAME = enum.auto()
    CHANGED = enum.auto()
    MISSING = enum.auto()


class InputCheck:
    """Answers for the files of `record`, by their names. A check costs one `stat`, unless the file is new to it.

    Attributes:
        real: Names a file outside the sandbox.
        first_commit_ns: The job has saved its own checkpoints since then.
        loaded: The stamp of each real file when this process first read it. None if it got a stand-in instead.
    """

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.record = InputRecord()
        self.real: Callable[[str], str] = lambda path: path
        self.first_commit_ns = 0
        self.loaded: dict[str, FileStamp | None] = {}
        # By the part of its path within site-packages, since a node may have a library in another place.
        self._loaded_libraries: dict[str, str] = {}
        self._results: dict[str, tuple[InputFile, FileStamp, InputState]] = {}
        self._read_equal: dict[str, str] = {}  # the digests that entries of `loaded` were found to have
        self._checkpoints: list[str] = []
        self._rotations: dict[str, Rotation] = {}

    def use(self, record: InputRecord) -> None:
        """Compare with `record` from now on. Nobody may change it."""
        self.record = record
        self._checkpoints = [name for name, file in record.files.items() if file.kind is InputKind.CHECKPOINT]

    def name_of(self, path: str) -> str:
        return recorded_name(path, self.directory)

    def path_of(self, name: str) -> str:
        """Return where this process has found a file, or would look for it."""
        root, is_installed, within = name.rpartition(_INSTALLED)
        path = os.path.join(self.directory, name)
        if not is_installed or name in self.loaded:
            return path
        if within in self._loaded_libraries:
            return self._loaded_libraries[within]
        if paths.status(os.path.join(self.directory, root + _INSTALLED)):
            return path
        return next(filter(stamp_of, (f"{folder}/{within}" for folder in sys.path)), path)

    def note_loaded(self, path: str) -> None:
        """Note that this process reads the real file at an absolute path."""
        name = self.name_of(path)
        if name not in self.loaded and (stamp := stamp_of(self.real(path))) is not None:
            self.loaded[name] = stamp
            if _INSTALLED in path:
                self._loaded_libraries[path.rpartition(_INSTALLED)[2]] = path

    # ---- this node's files ----------------------------------------------------------------------

    def state_of(self, name: str, file: InputFile) -> InputState:
        """Compare a file as it is now with `file`. An equal copy is the same, and so is data that has only grown."""
        location = self.real(self.path_of(name))
        if (stamp := stamp_of(location)) is None:
            return InputState.MISSING
        earlier_file, earlier_stamp, state = self._results.get(name, (None, None, InputState.SAME))
        if earlier_file != file:
            earlier_stamp = self.loaded.get(name)
        elif earlier_stamp == stamp:
            return state
        try:
            is_same = self._is_same(name, file, location, stamp, earlier_stamp)
        except OSError:
            return InputState.MISSING
        state = InputState.SAME if is_same else InputState.CHANGED
        if len(self._results) > len(self.record.files) + _MAX_OTHER_RESULTS:
            self._results = {}
        self._results[name] = (file, stamp, state)
        return state

    def _is_same(
        self, name: str, file: InputFile, location: str, stamp: FileStamp, earlier: FileStamp | None
    ) -> bool:
        if stamp == file.stamp:
            return True
        # A write to the very file that the rank holds reaches the rank too.
        is_same_inode = file.is_held and stamp.inode == file.stamp.inode
        if is_same_inode and kernel.birth_time_ns(location, follow=True) == file.born_ns:
            return True
        grown_bytes = stamp.size_bytes - file.stamp.size_bytes
        if grown_bytes and file.samples != WITHOUT_SECRETS:
            may_grow = file.kind is InputKind.DATA and not (holds_settings(name) or self.is_stored(file))
            if grown_bytes < 0 or not may_grow:
                return False
        # Samples are good evidence for a copy on another node, but not for a file that was seen to be rewritten.
        is_rewritten = not grown_bytes and earlier is not None and earlier.modified_ns != stamp.modified_ns
        if is_rewritten and file.samples > 0 and file.kind is not InputKind.LIBRARY:
            return False
        return digest_of(location, file.stamp.size_bytes, file.samples) == file.digest

    def is_stored(self, file: InputFile) -> bool:
        """Return whether a warm-up can get the rank's version. A held file must stay connected to the real one."""
        can_serve = file.samples == WHOLE and file.kind is not InputKind.LIBRARY and not file.is_held
        return can_serve and file.digest in self.record.contents

    def has_lost_directory(self, name: str, file: InputFile) -> bool:
        """Return whether a data file's whole directory is missing or empty, so that its stored copy is not enough.

        A script may copy its data to the node unless it finds an index, which must not appear without the data.
        """
        path = self.path_of(name)
        if file.kind is not InputKind.DATA or holds_settings(name) or paths.status(self.real(path)):
            return False
        with contextlib.suppress(OSError), posix.scandir(self.real(os.path.dirname(path))) as entries:
            return not any(entries)
        return True

    def is_saved_again(self, name: str, file: InputFile) -> bool:
        """Return whether a changed file belongs to a checkpoint that was overwritten with a newer one."""
        if file.kind is not InputKind.DATA:
            return file.kind is InputKind.CHECKPOINT
        if file.is_held or not start_checkpoints.describes_checkpoint(name):
            return False
        beside = (other for other in self._checkpoints if os.path.dirname(other) == os.path.dirname(name))
        record = self.record
        return any(self.state_of(other, record.files[other]) is InputState.CHANGED for other in beside)

    def successor_of(self, path: str, *, is_checkpoint: bool = False) -> str | None:
        """Return the counterpart of a missing path in the job's newer checkpoint, if its own was rotated away.

        Args:
            is_checkpoint: Take `path` for a checkpoint, although the rank has read no such file within it.
        """
        if not (self._checkpoints or is_checkpoint):
            return None
        for root in start_checkpoints.possible_roots(path, self.real):
            needed = [found for found in map(self.path_of, self._checkpoints) if paths.within(found, root)]
            is_gone = any(stamp_of(self.real(found)) is None for found in needed)
            if not (is_gone or (is_checkpoint and paths.status(self.real(root)) is None)):
                continue
            rotation = self._rotations.get(root)
            if rotation is None or not self._is_intact(rotation, path):
                rotation = start_checkpoints.find_rotation(root, needed, self.first_commit_ns, self.real)
            if rotation is not None:
                self._rotations[root] = rotation
                return rotation.translate(path, self.real)
        return None

    def _is_intact(self, rotation: Rotation, path: str) -> bool:
        """The job goes on rotating during a drill or a migration."""
        return paths.status(self.real(rotation.translate(path, self.real))) is not None

    def why_unavailable(self, name: str, file: InputFile) -> str | None:
        """Return why a warm-up on this node would get neither the rank's version of a file nor a stand-in."""
        is_spawned = file.kind is InputKind.MODULE and self.record.spawns
        if self.is_stored(file) and not is_spawned and not self.has_lost_directory(name, file):
            return None
        state = self.state_of(name, file)
        if state is InputState.SAME or (state is InputState.CHANGED and self.is_saved_again(name, file)):
            return None
        if state is InputState.MISSING:
            if file.is_generated:
                return None
            successor = None if file.is_held else self.successor_of(self.path_of(name))
            if successor is not None and (self.is_stored(file) or stamp_of(self.real(successor))):
                return None
        text = describe(name, state)
        if is_spawned:
            return f"{text}, and the processes that the script spawns import it again"
        return f"{text}, and is not stored because it holds a secret" if file.samples < 0 else text

    # ---- what this process has read -------------------------------------------------------------

    def has_read_other(self, name: str, file: InputFile) -> bool:
        """Return whether this process has read a version of a file that is not known to equal the rank's."""
        path = self.path_of(name)
        stamp = self.loaded.get(self.name_of(path))
        if stamp is None or stamp == file.stamp or self._read_equal.get(name) == file.digest:
            return False
        if self.is_saved_again(name, file):
            return False
        if self.state_of(name, file) is not InputState.SAME:
            return True
        now = stamp_of(self.real(path))
        is_growing = now is not None and now.inode == stamp.inode and file.kind is InputKind.DATA
        if now != stamp and not (is_growing and not self.is_stored(file)):
            return True
        self._read_equal[name] = file.digest
        return False

    def why_different(self, name: str, file: InputFile) -> str | None:
        """Return how a file differs from the rank's, on this node or in this process."""
        if reason := self.why_unavailable(name, file):
            return reason
        return describe(name, InputState.CHANGED) if self.has_read_other(name, file) else None

    def why_other_python(self) -> str | None:
        """Return how the interpreter differs from the rank's."""
        own = platform.python_version()
        return None if self.record.python in ("", own) else f"Python was {self.record.python} and is {own}"

    def differences(self) -> list[str]:
        """Name all that differs, at the end of a warm-up."""
        found = [self.why_other_python()]
        for name, file in self.record.files.items():
            if not self._is_settled(name, file):
                found.append(self.why_different(name, file))
            elif self.loaded[name] != file.stamp and self.has_read_other(name, file):
                found.append(describe(name, InputState.CHANGED))
        return list(dict.fromkeys(filter(None, found)))

    def _is_settled(self, name: str, file: InputFile) -> bool:
        """Return whether only the version that this process has read matters, and not the file as it is now."""
        if name not in self.loaded or file.kind is InputKind.MODULE:
            return False
        # A library is loaded once. Data that is away, as in an outage, cannot be read again without an error.
        return file.kind is InputKind.LIBRARY or self.state_of(name, file) is InputState.MISSING


def describe(name: str, state: InputState) -> str:
    """Name a difference. All the files of one library give the same text."""
    root, is_installed, within = name.rpartition(_INSTALLED)
    if is_installed:
        library = within.partition("/")[0].partition(".")[0]
        return f"the library {library} in {root}-packages has changed"
    return f"the file {name} {'is missing' if state is InputState.MISSING else 'has changed'}"
