"""Encodes a changing table of nodes as a short list of pages, most of which stay the same.

Nodes that have just changed are in one page that each capture writes anew. The others are in pages that are
merged like the digits of a binary counter, so their number grows with the logarithm of the table's size and not
with the number of captures. A node in a later page replaces the one in an earlier page.
"""

from __future__ import annotations

import marshal
import operator
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import compress, repeat
from types import CodeType
from typing import Any

HEADER, NODES, DATA, ORIGINS = b"H", b"N", b"D", b"O"
_FORMAT = 2  # later formats depend on reference counts, so equal values would not give equal bytes
_INTERNED_TAG = ord("t")  # in format 3
_MAX_QUIET_NODES, _MAX_QUIET_BYTES = 64, 8 << 10


def pack(value: Any) -> bytes:
    """Encode plain values. Equal bytes mean equal values of equal types, which `==` does not tell."""
    return marshal.dumps(value, _FORMAT)


def pack_all(values: Iterable[Any]) -> list[bytes]:
    """Return the result of `pack` for each value."""
    return list(map(marshal.dumps, values, repeat(_FORMAT)))


def pack_code(code: CodeType) -> bytes:
    """Encode a code object. From Python 3.14 on, its constants include slices, which need format 5."""
    return marshal.dumps(code, 5 if marshal.version >= 5 else _FORMAT)


def unpack(data: bytes | memoryview) -> Any:
    return marshal.loads(data)


def is_interned(text: str) -> bool:
    """Return whether a string is interned. Unlike `sys.intern(text) is text`, this does not make it so."""
    return marshal.dumps(text, 3)[0] & 0x7F == _INTERNED_TAG


@dataclass(frozen=True, slots=True)
class _Page:
    nodes: dict[int, bytes]
    data: bytes


def _page(nodes: dict[int, bytes]) -> _Page:
    return _Page(nodes, NODES + pack(nodes))


class NodePages:
    """The encoded nodes of a table."""

    def __init__(self) -> None:
        self._current: dict[int, bytes] = {}
        self._changed: dict[int, bytes] = {}  # since the last call of `pages`
        self._recent: dict[int, bytes] = {}  # changed earlier, and in none of the settled pages
        self._settled: list[_Page] = []
        self._live_bytes = 0

    def get(self, key: int) -> bytes | None:
        return self._current.get(key)

    def put(self, key: int, node: bytes) -> None:
        old = self._current.get(key, b"")
        if node != old:
            self._current[key] = self._changed[key] = node
            self._live_bytes += len(node) - len(old)

    def replace_all(self, keys: list[int], nodes: list[bytes]) -> None:
        """Like `put`, for many nodes that exist and have changed."""
        self._live_bytes += sum(map(len, nodes)) - sum(map(len, map(self._current.__getitem__, keys)))
        changed = dict(zip(keys, nodes, strict=True))
        self._current.update(changed)
        self._changed.update(changed)

    def remove(self, keys: Iterable[int]) -> None:
        """Forget nodes. Settled pages may keep them, because decoding starts at the root."""
        for key in keys:
            self._live_bytes -= len(self._current.pop(key, b""))
            self._changed.pop(key, None)
            self._recent.pop(key, None)

    def pages(self) -> list[bytes]:
        """Return pages that hold the current version of every node."""
        changed, self._changed = self._changed, {}
        if not self._settled:
            self._settle(changed)
            return [self._settled[0].data]
        quiet = dict(
            compress(self._recent.items(), map(operator.not_, map(changed.__contains__, self._recent)))
        )
        if len(quiet) > _MAX_QUIET_NODES or sum(map(len, quiet.values())) > _MAX_QUIET_BYTES:
            self._settle(quiet)
            quiet = {}
        self._recent = quiet | changed
        return [*(page.data for page in self._settled), _page(self._recent).data]

    def _settle(self, nodes: dict[int, bytes]) -> None:
        settled, current = self._settled, self._current
        size = sum(map(len, nodes.values()))
        mostly_garbage = sum(len(page.data) for page in settled) > 3 * self._live_bytes
        while settled and (mostly_garbage or len(settled[-1].data) <= 2 * size):
            kept = {key: node for key, node in settled.pop().nodes.items() if current.get(key) is node}
            size += sum(map(len, kept.values()))
            nodes = kept | nodes
        settled.append(_page(nodes))
