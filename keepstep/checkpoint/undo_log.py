"""The formats of the undo log: what a rank's processes do to files in each step. Must not import torch.

A process writes each entry to its worker's *spool* in shared memory, before it makes the change. The agent copies the
spool to the checkpoint directory. So no step waits for that directory, and no entry waits for the script's GIL.

    SEGMENT.changes/header                   A `LogHeader` as JSON
    SEGMENT.changes/secret                   The signing secret, if the job has one
    SEGMENT.changes/log                      Each `LoggedChange` as a line of JSON. `libc/record.c` writes these too.
    SEGMENT.changes/version-*                A copy of a small file before a change
    undo-log/rank-R/ATTEMPT.WORKER.NUMBER    The header and the entries, as signed lines
    undo-log/rank-R/pruned                   JSON: by attempt, the last step of the deleted files
    undo-log/versions/*                      The copies that a checkpoint needs, and links to large files
    undo-log/resumed/ATTEMPT.PARENT.STEP     Empty. The attempt has started from that step of PARENT.
    undo-log/undone/ATTEMPT.STEP             Empty. A resume has undone the attempt's changes from that step on.

An attempt lasts from a start of all ranks until the next. Steps repeat between attempts, but not within one.
"""

from __future__ import annotations

import enum
import hmac
import json
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from keepstep.checkpoint import layout

SPOOL_SUFFIX = ".changes"
HEADER = "header"
SECRET = "secret"
LOG = "log"
PRUNED = "pruned"
VERSIONS = "versions"
HEAD_BYTES = 64
_SIGNATURE_CHARS = 16


class LoggedEffect(enum.StrEnum):
    """The kind of a `LoggedChange`. The values are stored."""

    CREATE = "create"
    ENSURE = "ensure"  # creates a directory or a file to append to, but would have accepted an existing one
    REWRITE = "rewrite"  # replaces the contents of a file, or changes them in place
    UPDATE = "update"  # opens a file for native code, which may or may not change it
    REMOVE = "remove"
    RENAME = "rename"
    APPEND = "append"
    WRITE = "write"  # continues a file that is not open for appending
    ROWS = "rows"  # changes of an SQLite database, which `target` holds
    POSTPONED = "postponed"  # a creation by an earlier attempt, whose file a resume has left in place
    CUT = "cut"  # a recovery has taken out the bytes between each two offsets in `identity`
    # The others are no changes.
    UNDONE = "undone"  # a recovery has undone all changes of `path` in the step, also those in the journal
    VOID = "void"  # the entries whose times are in `identity` have failed, or a recovery has undone them
    DELIVERED = "delivered"  # the script has got `batch`, or has dropped the loader if that ends with a slash
    SAVED = "saved"  # a checkpoint has this step
    RECOVERED = "recovered"  # the rank has entered `generation`
    VERSION = "version"  # the copy that `version` names is stored as `path`, and has the SHA-256 in `target`
    PROGRAM = "program"  # a program starts that logs its changes
    SUICIDE = "suicide"  # the script sends a signal to its own process
    UNRECORDED = "unrecorded"  # changes are missing from the log, for the reason in `target`
    FINISHED = "finished"  # the script has returned without a stop signal
    EXIT = "exit"  # the log is complete


CREATIONS = (LoggedEffect.CREATE, LoggedEffect.ENSURE)
WRITES = (LoggedEffect.APPEND, LoggedEffect.WRITE)


class LoggedChange(NamedTuple):
    """A change of the file at the canonical `path`, by work that began after `step` committed steps.

    Attributes:
        time_ns: Identifies the entry within its worker. It orders only those of ranks that have not met in between.
        target: The new name in a rename.
        start: The offset of the written bytes.
        size_bytes: Their number, or 0 if the writes are not seen and may reach the file's end.
        head: The length and the CRC-32 of the first of them, if they are known.
        identity: The fields of a `FileIdentity`, for a file that loses its name or its contents.
        version: Where those contents are kept, if they are.
        batch: `LOADER/NUMBER` of what a loader worker was working on. The entry then has the step of its delivery.
        is_journaled: Whether the rank's journal has the change too, so that a replacement does not repeat it.
        meetings: How often all ranks have met in the step before the change.
    """

    step: int
    time_ns: int
    kind: LoggedEffect
    path: str = ""
    target: str = ""
    start: int = 0
    size_bytes: int = 0
    head: Sequence[int] = ()
    identity: Sequence[int] = ()
    version: str = ""
    batch: str = ""
    is_journaled: bool = False
    generation: int = 0
    meetings: int = 0

    @classmethod
    def of(cls, fields: Sequence[Any]) -> LoggedChange:
        """Return the entry of a line. Raises ValueError or TypeError."""
        step, time_ns, kind, *rest = fields
        return cls(step, time_ns, LoggedEffect(kind), *rest)


class FileIdentity(NamedTuple):
    """A file's status. Logs of release 0.7.0 have only the first three fields, and only for a rename."""

    inode: int = 0
    size_bytes: int = 0
    modified_ns: int = 0
    mode: int = 0
    owner: int = -1


class JobPlace(NamedTuple):
    """The canonical directories in which a job has started and saves. A copy of a job differs in one of them."""

    start_directory: str
    checkpoints: str


class LogHeader(NamedTuple):
    """The first line of each file. Release 0.7.0 has stored only the first three fields.

    Attributes:
        checkpoints: Empty in a job without them, whose log serves only recoveries.
        step: The first step of this worker, which has become the rank in `generation`.
    """

    host: str
    start_directory: str
    checkpoints: str
    attempt: str = ""
    rank: int = 0
    worker: int = 0
    generation: int = 0
    step: int = 0


def rank_directory(checkpoints: str, rank: int) -> str:
    return f"{checkpoints}/{layout.UNDO_LOG}/rank-{rank}"


def versions_directory(checkpoints: str) -> str:
    return f"{checkpoints}/{layout.UNDO_LOG}/{VERSIONS}"


def head_of(data: bytes | memoryview) -> tuple[int, int]:
    """Return the `head` of a write."""
    first = data[:HEAD_BYTES]
    return len(first), zlib.crc32(first)


def line_of(fields: Sequence[object]) -> bytes:
    return json.dumps(fields, separators=(",", ":")).encode() + b"\n"


def _signature(key: bytes, text: bytes) -> bytes:
    """A resume moves and truncates the files that a log names, so a log needs the same trust as a snapshot."""
    return hmac.digest(key, b"undo-log" + text, "sha256").hex()[:_SIGNATURE_CHARS].encode()


def signed_lines(entries: Iterable[Sequence[object]], key: bytes) -> bytes:
    return b"".join(_signature(key, text) + text for text in map(line_of, entries))


def verified_entries(lines: Iterable[bytes], key: bytes) -> Iterator[list[Any] | None]:
    """Yield the fields of each of the `signed_lines`, or None for a damaged one."""
    for line in lines:
        signature, text = line[:_SIGNATURE_CHARS], line[_SIGNATURE_CHARS:]
        if hmac.compare_digest(signature, _signature(key, text)):
            yield json.loads(text)
        elif line.endswith(b"\n"):  # otherwise its writer died within the line
            yield None
