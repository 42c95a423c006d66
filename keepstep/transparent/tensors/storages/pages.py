"""The format of this package's pages in a state record.

The first page is a JSON header that changes at every step, and the second holds the facts that rarely change.
Then come the groups of slots. A group is one page with a line of JSON and the contents of its small storages,
followed by the pages of its larger ones.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from keepstep.transparent.problems import RestoreError

PAGE_BYTES = 256 << 10
PACKED_BYTES = 4 << 10  # contents up to this size share their group's page


class StorageRow(NamedTuple):
    """One storage in a snapshot. It has either `content` or the `fingerprint` of its content."""

    slot: int
    size_bytes: int
    flags: int
    fingerprint: str
    content: tuple[bytes, ...] | None


@dataclass(frozen=True, slots=True)
class TensorPages:
    """The decoded pages."""

    header: dict[str, Any]
    facts: dict[str, Any]
    rows: dict[int, StorageRow]


def to_page(value: Any, previous: bytes = b"") -> bytes:
    """Serialize JSON values. Returns `previous` itself if it is equal."""
    page = json.dumps(value, separators=(",", ":")).encode()
    return previous if page == previous else page


def encode_group(rows: Iterable[StorageRow], previous: Sequence[bytes]) -> list[bytes]:
    listed: list[list[Any]] = []
    packed: list[bytes] = []
    pages: list[bytes] = []
    for row in rows:
        listed.append([row.slot, row.size_bytes, row.flags, row.fingerprint])
        if row.content is not None:
            (packed if row.size_bytes <= PACKED_BYTES else pages).extend(row.content)
    first = b"".join([to_page(listed), b"\n", *packed])
    return [previous[0] if previous and previous[0] == first else first, *pages]


def decode(pages: Sequence[bytes]) -> TensorPages:
    """Decode the pages of one snapshot. Raises RestoreError."""
    try:
        header, facts, rows = json.loads(pages[0]), json.loads(pages[1]), {}
        position = 2
        while position < len(pages):
            listed, _, packed = bytes(pages[position]).partition(b"\n")
            position, offset = position + 1, 0
            for slot, size_bytes, flags, fingerprint in json.loads(listed):
                content: tuple[bytes, ...] | None = None
                if not fingerprint and size_bytes <= PACKED_BYTES:
                    content, offset = (packed[offset : offset + size_bytes],), offset + size_bytes
                elif not fingerprint:
                    count = -(-size_bytes // PAGE_BYTES)
                    content, position = (
                        tuple(map(bytes, pages[position : position + count])),
                        position + count,
                    )
                if content is not None and sum(map(len, content)) != size_bytes:
                    raise ValueError(f"slot {slot} is incomplete")
                rows[slot] = StorageRow(slot, size_bytes, flags, fingerprint, content)
    except (ValueError, TypeError, IndexError) as error:
        raise RestoreError(f"the snapshot's tensor pages are malformed: {error}") from None
    return TensorPages(header, facts, rows)


def digest_differences(left: TensorPages, right: TensorPages) -> list[str]:
    """Name the optimizers' tensors whose samples differ in two snapshots of the same commit point."""
    names = {"update": "the gradients", "waiting": "the other optimizers' gradients"}
    return [
        names.get(key, f"the parameters or state of optimizer {key}")
        for key, value in left.header["digests"].items()
        if right.header["digests"].get(key, value) != value
    ]


def differences(first: Sequence[bytes], second: Sequence[bytes]) -> list[str]:
    """Describe how the pages of two snapshots differ, slot by slot. Both must number their storages alike."""
    left, right = decode(first), decode(second)
    found = digest_differences(left, right)
    for slot in sorted(left.rows.keys() & right.rows.keys()):
        row, theirs = left.rows[slot], right.rows[slot]
        comparable = (row.content is None) == (theirs.content is None)
        if comparable and (row.fingerprint, row.content) != (theirs.fingerprint, theirs.content):
            found.append(f"a tensor of {row.size_bytes} bytes (slot {slot})")
    return found
