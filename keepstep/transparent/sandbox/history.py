"""When the job started and first committed, which files preceded it, and what it has read."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import socket
import zlib
from collections.abc import Iterable
from dataclasses import dataclass

from keepstep.system.mounts import LOCAL_TYPES, mount_types
from keepstep.system.process_start import process_start_ns
from keepstep.transparent.sandbox import kernel, paths
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.places import is_shared_with_job
from keepstep.worker.process.inputs.job_times import agent_created_ns

ANY_FILE = "*"  # in `History.missed`, for a directory in which the setup has missed too many files to list
# A history is stored as a JSON list of these fields. Release 0.2.0 stored only the required ones, and releases up to
# 0.4.0 stored no inputs.
_REQUIRED_FIELDS = ("started_ns", "first_commit_ns", "preceding", "directories", "host", "written", "pauses")
_LATER_FIELDS = ("found", "missed", "inputs", "answers", "created", "start_directory", "gone")
_STORED_FIELDS = (*_REQUIRED_FIELDS, *_LATER_FIELDS)
NEVER_NS = 1 << 62  # as `History.started_ns`, it makes every file older than the job, so that none is hidden


@dataclass(frozen=True, slots=True)
class History:
    """What a replacement knows about the start of the rank that it replaces.

    Attributes:
        started_ns: When the rank's process started.
        first_commit_ns: When it reached its first commit point, if that is known.
        preceding: The `path_key` of files that existed then. One that the job replaces looks new otherwise.
        directories: Those that the rank created, or made sure of, before that commit point.
        host: Its `host_identity`.
        written: The files that it had open for writing at that commit point.
        pauses: From when until when the job was not running. None unless it has resumed from a checkpoint.
        found: The `name_key` of files that its setup looked for and found.
        missed: The same for those that it did not find, unless it wrote them itself.
        inputs: The encoded `InputRecord`, with the version of each file that it has read.
        answers: The first answers of its setup's requests. Only the agents' copy has them, and no checkpoint.
        created: The canonical paths that have appeared during its setup. A crowded directory has `ANY_FILE`.
        start_directory: Its working directory when `created` was recorded.
        gone: What the job had removed of those by a checkpoint. A crowded directory would bring it back otherwise.
    """

    started_ns: int
    first_commit_ns: int | None = None
    preceding: frozenset[int] = frozenset()
    directories: tuple[str, ...] = ()
    host: str = ""
    written: tuple[str, ...] = ()
    pauses: tuple[tuple[int, int], ...] | None = None
    found: frozenset[int] = frozenset()
    missed: frozenset[int] = frozenset()
    inputs: str = ""
    answers: str = ""
    created: tuple[str, ...] = ()
    start_directory: str = ""
    gone: tuple[str, ...] = ()

    def encode(self) -> bytes:
        values = [getattr(self, name) for name in _STORED_FIELDS]
        while len(values) > _STORED_FIELDS.index("answers") and not values[-1]:
            values.pop()
        return json.dumps(
            values, separators=(",", ":"), default=sorted
        ).encode()  # a set becomes a sorted list

    @classmethod
    def decode(cls, data: bytes) -> History:
        """Raises ValueError."""
        values = json.loads(data)
        if len(values) < len(_REQUIRED_FIELDS):
            raise ValueError(f"a file history has only {len(values)} fields")
        stored = dict(zip(_STORED_FIELDS, values, strict=False))
        pauses = stored["pauses"]
        return cls(
            started_ns=stored["started_ns"],
            first_commit_ns=stored["first_commit_ns"],
            preceding=frozenset(stored["preceding"]),
            directories=tuple(stored["directories"]),
            host=stored["host"],
            written=tuple(stored["written"]),
            pauses=None if pauses is None else tuple(map(tuple, pauses)),
            found=frozenset(stored.get("found", ())),
            missed=frozenset(stored.get("missed", ())),
            inputs=stored.get("inputs", ""),
            answers=stored.get("answers", ""),
            created=tuple(stored.get("created", ())),
            start_directory=stored.get("start_directory", ""),
            gone=tuple(stored.get("gone", ())),
        )

    def resumed(self, pauses: Iterable[tuple[int, int]]) -> History:
        """Return the history for a job that continues from a checkpoint."""
        latest = sorted({*(self.pauses or ()), *pauses})
        old, new = self.start_directory, os.getcwd()
        created, gone = (
            tuple(new + path[len(old) :] if path.startswith(f"{old}/") else path for path in names)
            for names in (self.created, self.gone)
        )
        # Without a host, nothing counts as removed by the job: any storage may have been cleaned up since.
        return dataclasses.replace(
            self, host="", pauses=tuple(latest), created=created, start_directory=new, gone=gone
        )

    def shares_storage(self, path: str) -> bool:
        """Whether this process would see what the rank has created at `path`."""
        if self.host in ("", host_identity()):
            return bool(self.host)
        types = mount_types()
        return types.get(paths.enclosing(path, types) or "/") not in LOCAL_TYPES

    def removed(self) -> set[str]:
        """Return what the rank's setup has created and the job has since removed or renamed."""
        own = (*self.created, *self.directories, *self.written) if self.host else ()
        # The storage of the workers' logs may hang.
        scripts = (path for path in own if not is_shared_with_job(path))
        missing = (path for path in scripts if _is_gone(path.removesuffix(f"/{ANY_FILE}")))
        return {*self.gone, *filter(self.shares_storage, missing)}

    def without_removed(self) -> History:
        """Return the history for a checkpoint. A resume cannot tell the job's removals from a lost disk."""
        removed = self.removed()
        kept = {
            name: tuple(path for path in getattr(self, name) if path not in removed)
            for name in ("created", "directories", "written")
        }
        return dataclasses.replace(self, gone=tuple(sorted(removed)), **kept)  # type: ignore[arg-type]

    def was_staged(self, born_ns: int, modified_ns: int) -> bool:
        """Whether a file was put here for a later job: during a pause, or as a copy of one older than the job."""
        if self.pauses is None:
            return False
        return modified_ns < self.started_ns or any(start < born_ns < end for start, end in self.pauses)

    def publish(self) -> None:
        """Leave a copy for this node's spares, which need it before the agents have a complete one."""
        if (path := _published_path()) is not None:
            with contextlib.suppress(OSError):
                with open(f"{path}.{os.getpid()}", "wb") as file:
                    file.write(dataclasses.replace(self, inputs="").encode())
                os.replace(file.name, path)

    @classmethod
    def of_node(cls) -> History:
        """Return the published copy. Without one, the job is taken to be as old as this node's agent."""
        if (path := _published_path()) is None:
            return cls(process_start_ns())
        try:
            with open(path, "rb") as file:
                return cls.decode(file.read())
        except (OSError, ValueError):
            return cls(agent_start_ns())


def _is_gone(path: str) -> bool:
    """An error of the storage says nothing about the file."""
    try:
        posix.lstat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def path_key(path: str) -> int:
    """Return a short key for a canonical path."""
    return zlib.crc32(os.fsencode(path))


def name_key(path: str, start_directory: str) -> int:
    """Return a short key for an absolute path as the script spells it. It stays valid if the job's directory moves."""
    return path_key(path.removeprefix(f"{start_directory}/"))


def host_identity() -> str:
    """Return a name that differs between machines, and between containers with the same host name."""
    return f"{socket.gethostname()} {kernel.birth_time_ns('/')}"


def _published_path() -> str | None:
    segment = os.environ.get("KEEPSTEP_PAGE")
    return os.path.join(os.path.dirname(segment), "sandbox-history") if segment else None


def agent_start_ns() -> int:
    """Return when this node's agent started."""
    if (path := _published_path()) is None:
        return process_start_ns()
    return agent_created_ns() or kernel.birth_time_ns(os.path.dirname(path)) or process_start_ns()
