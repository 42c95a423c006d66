"""Adds the files that a rank reads to its record, within limits on memory and on reads."""

from __future__ import annotations

import collections
import contextlib
import os
import platform

from keepstep.inputs.cache_paths import is_cache
from keepstep.transparent import notices
from keepstep.transparent.sandbox import kernel
from keepstep.transparent.sandbox.inputs import credentials, start_checkpoints
from keepstep.transparent.sandbox.inputs.locations import FileOwner, has_tool_name, is_secret, owner_of
from keepstep.transparent.sandbox.inputs.record import (
    KEYED,
    MAX_STORED_FILE_BYTES,
    WHOLE,
    WITHOUT_SECRETS,
    FileStamp,
    InputFile,
    InputKind,
    InputRecord,
    digest_of,
    digest_of_bytes,
    is_code_or_settings,
    keyed_digest,
    pack,
    stamp_of,
)
from keepstep.transparent.sandbox.originals import files
from keepstep.worker.process.inputs.setup_inputs import recorded_name

# Of packed contents. Data has a limit of its own, so that it cannot displace code. A record must fit into a message.
MAX_CODE_BYTES = 6 << 20
MAX_DATA_BYTES = 2 << 20
# Each of small data files, of large ones, of code and configuration, and of system and cache files.
MAX_FILES = 2000
# All ranks may examine the same large files on a file server, so each reads little of them.
MAX_HASHED_BYTES = 64 << 20
MAX_WELL_SAMPLED_FILES = 64
_MANY_SAMPLES = 32
_FEW_SAMPLES = 3


class InputRecording:
    """Extends `record`. Any thread may call it, and no method raises OSError. Paths are absolute.

    Args:
        directory: The job's start directory.
        started_ns: When the rank started. Newer files are the job's own.

    Attributes:
        version: Grows with each change of the record.
    """

    def __init__(self, record: InputRecord, directory: str, started_ns: int) -> None:
        self.record = record
        self.version = 0
        self._directory = directory
        self._started_ns = started_ns
        self._written: set[str] = set()
        self._file_counts: collections.Counter[str] = collections.Counter()
        self._last_refused: tuple[str, str] | None = None  # a directory and a group
        self._code_room_bytes = MAX_CODE_BYTES
        self._data_room_bytes = MAX_DATA_BYTES
        self._held_versions: dict[tuple[str, FileStamp], InputFile | None] = {}
        self._hashed_bytes = 0
        self._sampled_count = 0
        record.python = record.python or platform.python_version()

    def note_write(self, path: str) -> None:
        """Note that the setup writes a file. A warm-up will do the same, and then read its own version."""
        name = recorded_name(path, self._directory)
        if len(self._written) < MAX_FILES:
            self._written.add(name)
        if (file := self.record.files.get(name)) is not None and file.digest not in self.record.contents:
            self.record.files.pop(name, None)

    def note_read(self, path: str, *, is_later: bool = False) -> None:
        """Record the version of a file, unless the rank has read an earlier one."""
        name = recorded_name(path, self._directory)
        known = self.record.files.get(name)
        # A rank may poll a file while another one writes it, and then the last version counts.
        if name in self._written or (known is not None and (is_later or not known.is_generated)):
            return
        if (stamp := stamp_of(path)) is None or (known is not None and known.stamp == stamp):
            return
        # A later phase that reads what the job has written gets the job's files as they are.
        if is_later and stamp.modified_ns >= self._started_ns:
            return
        group = "code or configuration" if is_code_or_settings(name) else "small data"
        if stamp.is_large:
            group = "large"
        # A setup may read a million files, so those beyond the limit must cost little.
        if known is None and self._last_refused == (os.path.dirname(name), group):
            return
        owner = owner_of(path, self._directory)
        if owner in (FileOwner.RUNTIME, FileOwner.INSTALLATION):
            return
        if known is None and not self._count_file(group if owner is FileOwner.USER else "system or cache"):
            self._last_refused = (os.path.dirname(name), group)
            return
        with contextlib.suppress(OSError):  # the script cannot read it either
            kind = _kind_of_file(name, path, stamp)
            if stamp.size_bytes > MAX_STORED_FILE_BYTES:
                file = self._examine(name, path, stamp, kind, reads_little=owner is not FileOwner.USER)
            else:
                stores = owner is FileOwner.USER and not has_tool_name(name)
                file = self._examine_small(name, path, stamp, kind, stores=stores)
            # No job saves its checkpoints there. Another node may have its cache or its home in another place.
            if owner is not FileOwner.USER:
                file = file._replace(kind=InputKind.DATA, is_generated=True)
            self.add(name, file._replace(is_later=is_later))

    def _count_file(self, group: str) -> bool:
        """Return whether the record has room for another file of a group."""
        self._file_counts[group] += 1
        if self._file_counts[group] == MAX_FILES + 1:
            notices.add(
                f"the setup reads more than {MAX_FILES} {group} files, and a change in the others would not be "
                "noticed. Keep them unchanged while the job runs"
            )
        return self._file_counts[group] <= MAX_FILES

    def _examine_small(
        self, name: str, location: str, stamp: FileStamp, kind: InputKind, *, stores: bool
    ) -> InputFile:
        """Identify a file in a way that gives no secret away, and store it if it has none. Raises OSError."""
        with files.open(location, "rb") as opened:
            data = opened.read(stamp.size_bytes)
        is_generated = self._is_generated(name, stamp)
        is_data = kind is InputKind.DATA
        path = os.path.join(self._directory, name)
        if is_secret(path, self._directory) or (is_data and credentials.is_credential(name, data)):
            return InputFile(stamp, kind, keyed_digest(data), KEYED, is_generated)
        # A secret in any other module is in every snapshot anyway, as one of its globals.
        public = credentials.without_secrets(data) if is_data else data
        digest = digest_of_bytes(public)
        if stores and public == data and digest not in self.record.contents:
            self._store(digest, data, is_code=is_code_or_settings(name))
        return InputFile(stamp, kind, digest, WHOLE if public == data else WITHOUT_SECRETS, is_generated)

    def _store(self, digest: str, data: bytes, *, is_code: bool) -> None:
        """Keep the contents if there is room. Otherwise a change of the file is named, like that of a large one."""
        if (self._code_room_bytes if is_code else self._data_room_bytes) <= 0:
            return
        packed = pack(data)
        if is_code:
            room_bytes = self._code_room_bytes = self._code_room_bytes - len(packed)
        else:
            room_bytes = self._data_room_bytes = self._data_room_bytes - len(packed)
        if room_bytes >= 0:
            self.record.contents[digest] = packed

    def add(self, name: str, file: InputFile) -> None:
        self.record.files[name] = file
        self.version += 1

    def rely_on(self, shared: InputRecord) -> None:
        """Drop the contents that the record of rank 0 holds, and learn about its start checkpoint."""
        record = self.record
        for digest in record.contents.copy().keys() & shared.contents.keys():
            del record.contents[digest]
            self.version += 1
        # Often rank 0 alone reads it, and the others only list its directory. One file stands for that.
        own = record.files.copy()
        folders = {os.path.dirname(name) for name, file in own.items() if file.kind is InputKind.CHECKPOINT}
        for name, file in shared.files.items():
            if file.kind is InputKind.CHECKPOINT and os.path.dirname(name) not in folders:
                folders.add(os.path.dirname(name))
                stamp = stamp_of(os.path.join(self._directory, name))
                if stamp is not None and stamp.has_size_and_time_of(file.stamp):
                    self.add(name, file)

    def note_library(self, path: str, loaded: FileStamp) -> None:
        """Record a file of code that the process has loaded when it had the stamp `loaded`."""
        name = recorded_name(path, self._directory)
        file = InputFile(loaded, InputKind.LIBRARY, "", WHOLE, self._is_generated(name, loaded))
        if (stamp := stamp_of(path)) is not None and stamp.has_size_and_time_of(loaded):
            with contextlib.suppress(OSError):
                file = self._examine(name, path, loaded, InputKind.LIBRARY)
        self.add(name, file)

    def examine_held(self, path: str, location: str) -> InputFile | None:
        """Return the version of an open or mapped file, or None if it is no input or is gone."""
        if (stamp := stamp_of(location)) is None:
            return None
        # Many scripts map the same file anew in every step.
        if len(self._held_versions) > MAX_FILES:
            self._held_versions = {}
        known = self._held_versions
        if (path, stamp) not in known:
            known[path, stamp] = self._examine_new_held(path, location, stamp)
        return known[path, stamp]

    def _examine_new_held(self, path: str, location: str, stamp: FileStamp) -> InputFile | None:
        name = recorded_name(path, self._directory)
        if owner_of(path, self._directory) is FileOwner.RUNTIME:
            return None
        file = self.record.files.get(name)
        if file is None or file.stamp != stamp:
            try:
                kind = _kind_of_file(name, location, stamp)
                if stamp.size_bytes <= credentials.MAX_CREDENTIAL_BYTES:
                    file = self._examine_small(name, location, stamp, kind, stores=False)
                else:
                    file = self._examine(name, location, stamp, kind)
            except OSError:
                return None
        # Tensors that view a mapped checkpoint are compared in a restore. An open archive is read on demand.
        if file.kind is not InputKind.CHECKPOINT or name.endswith((".npz", ".pkl", ".pickle")):
            file = file._replace(kind=InputKind.DATA)
        return file._replace(is_held=True, born_ns=kernel.birth_time_ns(location, follow=True))

    def note_held(self, held: dict[str, InputFile]) -> None:
        """Record the files that are open or mapped at the end of the setup, under all their names."""
        by_stamp = {file.stamp: file for file in held.values()}
        for name, file in self.record.files.copy().items():
            if (version := by_stamp.get(file.stamp)) is None:
                continue
            # A warm-up needs a stand-in for these. The page of held files has them for as long as they stay open.
            if version.kind is InputKind.CHECKPOINT or (
                is_code_or_settings(name) and not file.stamp.is_large
            ):
                continue
            self.add(name, version._replace(is_generated=file.is_generated))
        recorded = {file.stamp for file in self.record.files.copy().values()}
        for name, file in held.items():
            if file.stamp not in recorded:  # native code has opened it, perhaps under another name
                self.add(name, file._replace(is_generated=True))

    def _examine(
        self, name: str, location: str, stamp: FileStamp, kind: InputKind, *, reads_little: bool = False
    ) -> InputFile:
        """Identify a file without storing it. Raises OSError."""
        size_bytes = stamp.size_bytes
        if size_bytes <= MAX_STORED_FILE_BYTES:
            samples = WHOLE
        elif kind is not InputKind.DATA or reads_little:
            samples = _MANY_SAMPLES if kind is InputKind.LIBRARY else _FEW_SAMPLES
        elif self._hashed_bytes + size_bytes <= MAX_HASHED_BYTES:
            self._hashed_bytes += size_bytes
            samples = WHOLE
        else:
            self._sampled_count += 1
            samples = _MANY_SAMPLES if self._sampled_count <= MAX_WELL_SAMPLED_FILES else _FEW_SAMPLES
        digest = digest_of(location, size_bytes, samples)
        return InputFile(stamp, kind, digest, samples, self._is_generated(name, stamp))

    def _is_generated(self, name: str, stamp: FileStamp) -> bool:
        # A package may well be called `kv_cache`.
        return stamp.modified_ns >= self._started_ns or is_cache(name, of_tool=name.endswith(".py"))


def _kind_of_file(name: str, location: str, stamp: FileStamp) -> InputKind:
    if name.endswith(".py"):
        return InputKind.MODULE
    is_checkpoint = start_checkpoints.holds_training_state(name, location, stamp.size_bytes)
    return InputKind.CHECKPOINT if is_checkpoint else InputKind.DATA
