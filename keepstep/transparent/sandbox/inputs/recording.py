"""Adds the files that a rank reads to its record, within limits on memory and on reads."""

from __future__ import annotations

import contextlib
import os
import platform
import re
import sys

from keepstep.inputs.code_origin import CodeOrigin, origin_of
from keepstep.transparent import notices
from keepstep.transparent.sandbox import kernel, paths, places
from keepstep.transparent.sandbox.inputs import credentials, start_checkpoints
from keepstep.transparent.sandbox.inputs.record import (
    MAX_STORED_FILE_BYTES,
    WHOLE,
    WITHOUT_SECRETS,
    FileStamp,
    InputFile,
    InputKind,
    InputRecord,
    digest_of,
    digest_of_bytes,
    pack,
    stamp_of,
)
from keepstep.transparent.sandbox.originals import files
from keepstep.worker.process.setup_inputs import holds_settings, recorded_name

# Of packed contents. Data has a limit of its own, so that it cannot displace code. A record must fit into a message.
MAX_CODE_BYTES = 6 << 20
MAX_DATA_BYTES = 2 << 20
MAX_FILES = 2000  # each of small data files, of large ones, and of code and configuration files
# All ranks may examine the same large files on a file server, so each reads little of them.
MAX_HASHED_BYTES = 64 << 20
MAX_WELL_SAMPLED_FILES = 64
_MANY_SAMPLES = 32
_FEW_SAMPLES = 3

# These belong to a machine, to Keepstep or to a compiler, and a replacement must use its own.
_FOREIGN = re.compile(
    r"^/(proc|sys|run|var/run|lib\w*|usr/(lib\w*|share|include|s?bin|local/cuda[^/]*))/"
    r"|^/dev/(?!shm/)|^/dev/shm/(keepstep-|sem\.|torch_|nccl|psm_|pym-|cuda)|^/etc/(?!.*\.(ya?ml|json|toml)$)"
    r"|/(__pycache__|\.git|torchinductor_[^/]*)/|/_remote_module_[^/]*$|\.lock$"
)
_CACHED = re.compile(r"/(\.?cache|[^/]*_cache|cache-[^/]*)(/|$)")


def is_input(path: str, directory: str) -> bool:
    """Return whether the file at an absolute path is the user's. `directory` is the job's start directory."""
    if _FOREIGN.search(path) or "-packages/" in path or origin_of(path) is not CodeOrigin.SCRIPT:
        return False
    if _CACHED.search(f"/{recorded_name(path, directory)}") and path.endswith((".py", ".so")):
        return False
    hidden_in_home = os.path.expanduser("~/.")  # where tools keep their settings and credentials
    if path.startswith(hidden_in_home) and not (_CACHED.search(path) or directory.startswith(hidden_in_home)):
        return False
    folders = [
        *places.caches_of_job(directory),
        *places.download_folders.copy() - {directory},
        *(os.path.dirname(os.environ.get(name, "")) for name in ("KEEPSTEP_SOCKET", "KEEPSTEP_PAGE")),
        *(f"{prefix}/{name}" for prefix in (sys.prefix, sys.base_prefix) for name in ("lib", "share", "ssl")),
    ]
    return paths.enclosing(os.path.realpath(path), filter(None, folders)) is None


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
        self._file_counts = {"code or configuration": 0, "small data": 0, "large": 0}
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

    def note_read(self, path: str, location: str, *, is_later: bool = False) -> None:
        """Record the version of `path` that is at `location`, unless the rank has read an earlier one."""
        name = recorded_name(path, self._directory)
        known = self.record.files.get(name)
        # A rank may poll a file while another one writes it, and then the last version counts.
        if name in self._written or (known is not None and (is_later or not known.is_generated)):
            return
        if (stamp := stamp_of(location)) is None or (known is not None and known.stamp == stamp):
            return
        # A later phase that reads what the job has written gets the job's files as they are.
        if is_later and stamp.modified_ns >= self._started_ns:
            return
        is_code = name.endswith(".py") or holds_settings(name)
        group = "code or configuration" if is_code else "small data"
        if stamp.size_bytes > MAX_STORED_FILE_BYTES:
            group = "large"
        if self._file_counts[group] >= MAX_FILES:
            notices.add(
                f"the setup reads more than {MAX_FILES} {group} files, and a change in the others would not be "
                "noticed. Keep them unchanged while the job runs"
            )
        elif is_input(path, self._directory):
            self._file_counts[group] += known is None
            with contextlib.suppress(OSError):  # the script cannot read it either
                self._add_read(name, location, stamp, is_code=is_code, is_later=is_later)

    def _add_read(self, name: str, location: str, stamp: FileStamp, *, is_code: bool, is_later: bool) -> None:
        kind = InputKind.MODULE if name.endswith(".py") else _kind_of_file(name, location, stamp)
        if stamp.size_bytes > MAX_STORED_FILE_BYTES:
            self.add(name, self._examine(name, location, stamp, kind)._replace(is_later=is_later))
            return
        with files.open(location, "rb") as opened:
            data = opened.read(stamp.size_bytes)
        if kind is InputKind.DATA and credentials.is_credential(name, data):
            return
        # A secret in a module is in every snapshot anyway, as one of its globals.
        public = credentials.without_secrets(data) if kind is InputKind.DATA else data
        file = InputFile(
            stamp=stamp,
            kind=kind,
            digest=digest_of_bytes(public),
            samples=WHOLE if public == data else WITHOUT_SECRETS,
            is_generated=self._is_generated(name, stamp),
            is_later=is_later,
        )
        if public == data and file.digest not in self.record.contents:
            self._store(file.digest, data, is_code=is_code)
        self.add(name, file)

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
                if stamp_of(os.path.join(self._directory, name)) == file.stamp:
                    self.add(name, file)

    def note_library(self, path: str, loaded: FileStamp) -> None:
        """Record a file of code that the process has loaded when it had the stamp `loaded`."""
        name = recorded_name(path, self._directory)
        file = InputFile(loaded, InputKind.LIBRARY, "", WHOLE, self._is_generated(name, loaded))
        if stamp_of(path) == loaded:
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
        # Scripts often leave a configuration open that they have read to its end.
        if name.endswith(".py") or holds_settings(name):
            return None
        if not is_input(path, self._directory) or credentials.is_credential(name, b""):
            return None
        file = self.record.files.get(name)
        if file is None or file.stamp != stamp:
            try:
                file = self._examine(name, location, stamp, _kind_of_file(name, location, stamp))
            except OSError:
                return None
        # Tensors that view a mapped checkpoint are compared in a restore. An open archive is read on demand.
        if file.kind is InputKind.CHECKPOINT and not name.endswith((".npz", ".pkl", ".pickle")):
            return None
        return file._replace(
            kind=InputKind.DATA, is_held=True, born_ns=kernel.birth_time_ns(location, follow=True)
        )

    def note_held(self, held: dict[str, InputFile]) -> None:
        """Record the files that are open or mapped at the end of the setup, under all their names."""
        by_stamp = {file.stamp: file for file in held.values()}
        for name, file in self.record.files.copy().items():
            if file.stamp in by_stamp:
                self.add(name, by_stamp[file.stamp]._replace(is_generated=file.is_generated))
        recorded = {file.stamp for file in self.record.files.copy().values()}
        for name, file in held.items():
            if file.stamp not in recorded:  # native code has opened it, perhaps under another name
                self.add(name, file._replace(is_generated=True))

    def _examine(self, name: str, location: str, stamp: FileStamp, kind: InputKind) -> InputFile:
        """Identify a file without storing it. Raises OSError."""
        size_bytes = stamp.size_bytes
        if size_bytes <= MAX_STORED_FILE_BYTES:
            samples = WHOLE
        elif kind is not InputKind.DATA:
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
        return stamp.modified_ns >= self._started_ns or _CACHED.search(f"/{name}") is not None


def _kind_of_file(name: str, location: str, stamp: FileStamp) -> InputKind:
    is_checkpoint = start_checkpoints.is_checkpoint(name, location, stamp.size_bytes)
    return InputKind.CHECKPOINT if is_checkpoint else InputKind.DATA
