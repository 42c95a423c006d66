"""Names of groups and channels. A name is equal on all members, and lists them.

A group is `ranks#ordinal`. Its channels are `group/cpu` and `group/cuda` for collectives, and
`group/source>destination/tag` for messages.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Sequence

TRANSPORTS = ("cpu", "cuda")


def ranks_text(ranks: Sequence[int]) -> str:
    """Return a short form of `ranks`. Those of a device mesh are evenly spaced, and there may be thousands."""
    if len(ranks) > 2:
        spaced = range(ranks[0], ranks[-1] + 1, max(1, ranks[1] - ranks[0]))
        if list(spaced) == list(ranks):
            return f"{spaced.start}:{spaced.stop}:{spaced.step}"
    return ",".join(map(str, ranks))


@functools.lru_cache(maxsize=1024)
def group_ranks(key: str) -> Sequence[int]:
    """Return the global ranks of the group `key`, in the group's order."""
    text = key.partition("#")[0]
    if ":" in text:
        return range(*map(int, text.split(":")))
    return tuple(map(int, text.split(",")))


def message_channel(key: str, source: int, target: int, tag: object) -> str:
    """Return the channel of messages between two global ranks."""
    return f"{key}/{source}>{target}/{tag}"


def is_message_channel(name: str) -> bool:
    """Return whether `name` is the channel of a pair of ranks."""
    return ">" in name


def destination(name: str) -> int | None:
    """Return the receiving rank of a channel of messages, or None for another channel."""
    return int(name.partition(">")[2].partition("/")[0]) if ">" in name else None


def members(name: str) -> Sequence[int]:
    """Return the global ranks of a channel."""
    key, kind, *_ = name.split("/")
    return sorted(set(map(int, kind.split(">")))) if ">" in kind else group_ranks(key)


def digest(name: str) -> str:
    """Return a form of a group's or channel's name that fits into a store key."""
    return hashlib.blake2b(name.encode(), digest_size=12).hexdigest()
