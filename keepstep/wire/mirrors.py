"""The messages between a worker and the agent that holds a rank's mirror.

The agent's peer listener answers the role "mirror" with `MirrorListening`. The worker connects to that address,
authenticates again and sends `MirrorOpen`. Each request gets one `MirrorReply`, and an error ends the connection.

An entry's *body* is its bytes, unframed, followed by one frame with their checksums. Only workers compute and
verify checksums, so they cover both directions and the time in the agent's memory.
"""

from __future__ import annotations

from typing import Literal

from keepstep.core.message import message

MAX_KEY_CHARS = 256
MAX_META_BYTES = 1 << 20
MAX_ENTRIES = 65_536  # per rank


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


@message("MirrorOpen")
class MirrorOpen:
    """The first request. The reply is followed by one `MirrorEntry` per entry, oldest first.

    Attributes:
        generation: A generation in which the caller runs the rank. It fences all earlier writers. None only reads.
        reserve_bytes: The memory that a writer expects to need.
    """

    rank: int
    mode: Literal["read", "write", "discard"]
    generation: int | None = None
    reserve_bytes: int = 0


@message("MirrorPut")
class MirrorPut:
    """Store `entry`, whose body follows, and delete the keys in `drop`, in one atomic change."""

    entry: MirrorEntry | None
    drop: tuple[str, ...] = ()


@message("MirrorGet")
class MirrorGet:
    """Request the body of a listed entry. It follows the reply."""

    key: str
    serial: int


@message("MirrorReply")
class MirrorReply:
    """The result of a request.

    Attributes:
        refused: The `error` is a lack of memory.
        entries: The number of `MirrorEntry` messages that follow.
        held_bytes: The memory that the mirror occupies, and `peak_bytes` the most that it has occupied.
    """

    error: str = ""
    refused: bool = False
    entries: int = 0
    held_bytes: int = 0
    peak_bytes: int = 0
