"""The messages between a worker and the agent that holds a rank's mirror.

The agent's peer listener answers the role "mirror" with `MirrorListening`. The worker connects to that address,
authenticates again and sends `MirrorOpen`. Each request gets one `MirrorReply`, and an error ends the connection.

An entry's *body* is its bytes, unframed, followed by one frame with their checksums. Only workers compute and
verify checksums, so they cover both directions and the time in the agent's memory.

A writer on the agent's own node sends only that frame. It writes the bytes into extents of the agent's memory
(`keepstep.wire.memory.mirror_memory`), which an additional `MirrorReply` grants first. Likewise, a reader there
may ask for an entry's extents in place of its bytes.
"""

from __future__ import annotations

from typing import Literal

from keepstep.core.message import message

MAX_KEY_CHARS = 256
MAX_META_BYTES = 1 << 20
MAX_ENTRIES = 65_536  # per rank
MAX_MAPPED_ENTRIES = 16  # per reader


@message("MirrorListening")
class MirrorListening:
    """The address of the agent's listener for mirror traffic."""

    address: str


@message("MirrorEntry")
class MirrorEntry:
    """The description of one value in a mirror. The agent interprets only `key`, `size_bytes` and `step`.

    Attributes:
        step: The step that the entry leads to.
        checksum: The CRC-32 of the fields above.
        serial: Distinguishes the values that a key has had. The agent assigns it.
    """

    key: str
    size_bytes: int
    step: int
    meta: bytes = b""
    checksum: int = 0
    serial: int = 0


@message("MirrorFile")
class MirrorFile:
    """The agent's open file that holds a mirror."""

    pid: int
    descriptor: int
    device: int
    inode: int


@message("MirrorExtent")
class MirrorExtent:
    """A range of a mirror's memory."""

    offset: int
    size_bytes: int


@message("MirrorJoin")
class MirrorJoin:
    """In place of `MirrorOpen`: add this connection to the mirror's current writer, whose number is `writer`."""

    rank: int
    writer: int


@message("MirrorOpen")
class MirrorOpen:
    """The first request. The reply is followed by one `MirrorEntry` per entry, oldest first.

    Attributes:
        generation: A generation in which the caller runs the rank. It fences all earlier writers. None only reads.
        reserve_bytes: The memory that a writer expects to need.
        pid: The writer's process, within `pid_scope`. A reader gives only the scope.
    """

    rank: int
    mode: Literal["read", "write", "discard"]
    generation: int | None = None
    reserve_bytes: int = 0
    pid: int = 0
    pid_scope: str | None = None


@message("MirrorPut")
class MirrorPut:
    """Store `entry`, whose body follows, and delete the keys in `drop`, in one atomic change.

    Attributes:
        ticket: Counts the writer's changes over all its connections.
        ordered: All earlier changes are complete. A copy of one that arrives later is rejected.
        shared: The writer puts the bytes into the agent's memory itself.
    """

    entry: MirrorEntry | None
    drop: tuple[str, ...] = ()
    ticket: int = 0
    ordered: bool = True
    shared: bool = False


@message("MirrorGet")
class MirrorGet:
    """Request the body of a listed entry. It follows the reply.

    Attributes:
        shared: The reader maps the reply's extents, so only the checksums follow. The agent keeps that memory
            unchanged until `MirrorRelease` or the end of the connection.
    """

    key: str
    serial: int
    shared: bool = False


@message("MirrorRelease")
class MirrorRelease:
    """End a shared `MirrorGet`. The reply confirms that the agent has kept the entry until now."""

    serial: int


@message("MirrorReply")
class MirrorReply:
    """The result of a request.

    Attributes:
        refused: The `error` is a lack of memory.
        entries: The number of `MirrorEntry` messages that follow.
        held_bytes: The memory that the mirror occupies, and `peak_bytes` the most that it has occupied.
        writer: A new writer's number, and `rails` the addresses at which more connections can join it.
        file: The mirror's memory, for a reader or new writer on the same node, or else an `unshared_reason`.
        extents: Where to write or read the bytes of a shared entry.
    """

    error: str = ""
    refused: bool = False
    entries: int = 0
    held_bytes: int = 0
    peak_bytes: int = 0
    writer: int = 0
    rails: tuple[str, ...] = ()
    file: MirrorFile | None = None
    unshared_reason: str | None = None
    extents: tuple[MirrorExtent, ...] = ()


@message("BufferPut")
class BufferPut:
    """In place of `MirrorOpen`: store a copy of a data loader's buffer.

    The first `BufferReply` admits it. Its bytes follow unframed, then a frame with its name, and then a second reply.
    """

    rank: int
    size_bytes: int


@message("BufferGet")
class BufferGet:
    """In place of `MirrorOpen`: request such a copy. Its bytes follow the reply, unframed."""

    rank: int
    name: str


@message("BufferKeep")
class BufferKeep:
    """In place of `MirrorOpen`: delete all of a rank's copies but these. The reply names those that are left."""

    rank: int
    names: tuple[str, ...] = ()


@message("BufferReply")
class BufferReply:
    """The result of a request for copies of buffers."""

    error: str = ""
    names: tuple[str, ...] = ()
