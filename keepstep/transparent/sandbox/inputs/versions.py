"""Compares files with the versions that a rank has read: as they are now, and as this process has read them."""

from __future__ import annotations

from typing import NamedTuple

from keepstep.core.worker.input_policy import FileChange
from keepstep.transparent.sandbox import kernel
from keepstep.transparent.sandbox.inputs import credentials
from keepstep.transparent.sandbox.inputs.locations import FileOwner, owner_of
from keepstep.transparent.sandbox.inputs.record import (
    KEYED,
    WHOLE,
    WITHOUT_SECRETS,
    FileStamp,
    InputFile,
    InputKind,
    digest_of,
    stamp_of,
)
from keepstep.transparent.sandbox.originals import files

_MAX_RESULTS = 50_000  # held files come and go for as long as the job runs


class _Result(NamedTuple):
    stamp: FileStamp
    change: FileChange
    first_seen: FileStamp


class FileVersions:
    """Paths are absolute. A comparison reads a file only if its stamp is new.

    Attributes:
        loaded: The stamp of each real file when this process first read it.
        started_ns: When the job started.
        opens_files: Whether to bypass cached attributes, as a warm-up must. A rank can wait until they expire.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self.loaded: dict[str, FileStamp] = {}
        self.started_ns = 0
        self.opens_files = False
        self._results: dict[tuple[str, InputFile], _Result] = {}
        self._read_equal: dict[str, str] = {}  # the digests that entries of `loaded` were found to have

    def is_written_by_job(self, file: InputFile) -> bool:
        return file.is_generated and file.stamp.modified_ns >= self.started_ns

    def change_of(self, path: str, file: InputFile, *, may_grow: bool) -> FileChange:
        """Compare a file as it is now with `file`. An equal copy has no change.

        Args:
            may_grow: Whether to tell appended bytes from other changes.
        """
        # A process has thousands of library files, and Python itself trusts their cached attributes.
        stamp = stamp_of(path, opens=self.opens_files and file.kind is not InputKind.LIBRARY)
        if stamp is None:
            return FileChange.MISSING
        known = self._results.get((path, file))
        if known is not None and known.stamp == stamp:
            return known.change
        first_seen = self.loaded.get(path, stamp) if known is None else known.first_seen
        try:
            change = self._compare(path, file, stamp, first_seen, may_grow=may_grow)
        except OSError:
            return FileChange.MISSING
        if len(self._results) > _MAX_RESULTS:
            self._results = {}
        self._results[path, file] = _Result(stamp, change, first_seen)
        return change

    def _compare(
        self, path: str, file: InputFile, stamp: FileStamp, first_seen: FileStamp, *, may_grow: bool
    ) -> FileChange:
        if stamp == file.stamp:
            return FileChange.NONE
        # A write to the very file that the rank holds reaches the rank too. An inode's number does not prove that:
        # a file server reuses it, and some clients make up their own.
        has_held_inode = file.is_held and stamp.inode == file.stamp.inode
        if has_held_inode and file.born_ns is not None:
            has_held_inode = kernel.birth_time_ns(path, follow=True) == file.born_ns
        if has_held_inode and (file.born_ns is not None or self.is_written_by_job(file)):
            return FileChange.NONE
        if file.samples in (KEYED, WITHOUT_SECRETS):
            return _change_of_secret(path, file, stamp)
        grown_bytes = stamp.size_bytes - file.stamp.size_bytes
        if grown_bytes < 0 or (grown_bytes and not may_grow):
            return FileChange.CHANGED
        if not (grown_bytes or has_held_inode) and self._outweighs_samples(path, file, stamp, first_seen):
            return FileChange.CHANGED
        if digest_of(path, file.stamp.size_bytes, file.samples) != file.digest:
            return FileChange.CHANGED
        return FileChange.GROWN if grown_bytes else FileChange.NONE

    def _outweighs_samples(self, path: str, file: InputFile, stamp: FileStamp, first_seen: FileStamp) -> bool:
        """Samples are good evidence for a copy on another node, but not for a file that was seen to be rewritten."""
        if file.samples == WHOLE or stamp.modified_ns in (first_seen.modified_ns, file.stamp.modified_ns):
            return False
        # An installer writes equal files again, and so does a library that fills its cache in a warm-up.
        return (
            file.kind is not InputKind.LIBRARY
            and owner_of(path, self._directory) is not FileOwner.LIBRARY_CACHE
        )

    def has_read_other(self, path: str, file: InputFile, change: FileChange) -> bool:
        """Return whether this process has read a version that is not known to equal the rank's.

        Args:
            change: That of the file as it is now, which tells about the read version if the two are the same.
        """
        read = self.loaded.get(path)
        if read is None or read == file.stamp or self._read_equal.get(path) == file.digest:
            return False
        if change in (FileChange.CHANGED, FileChange.MISSING) or (now := stamp_of(path)) is None:
            return True
        is_held_file = file.is_held and now.inode == read.inode
        if change is FileChange.NONE and not now.has_size_and_time_of(read) and not is_held_file:
            return True
        self._read_equal[path] = file.digest
        return False


def _change_of_secret(path: str, file: InputFile, stamp: FileStamp) -> FileChange:
    """Compare a credential, or a configuration with a secret in it. Raises OSError."""
    is_equal = digest_of(path, file.stamp.size_bytes, file.samples) == file.digest
    if file.samples == WITHOUT_SECRETS:
        if not is_equal:
            return FileChange.CHANGED
        return FileChange.NONE if stamp.has_size_and_time_of(file.stamp) else FileChange.SECRETS
    if is_equal:
        return FileChange.NONE
    with files.open(path, "rb") as opened:
        data = opened.read(credentials.MAX_CREDENTIAL_BYTES + 1)
    is_renewed = file.kind is InputKind.DATA and not file.is_held and credentials.has_credential_form(data)
    return FileChange.SECRETS if is_renewed else FileChange.CHANGED
