"""Guess from its name whether a path belongs to a cache."""

from __future__ import annotations

import re

_CACHE_FOLDER = re.compile(
    r"(?:^|/)(?:(?P<tool>__pycache__|\.cache|\.triton|torchinductor_[^/]*)|cache|[^/]*_cache|cache-[^/]*)(?=/|$)"
)


def is_cache(path: str, *, of_tool: bool = False) -> bool:
    """Return whether `path` is a folder that is named like a cache, or lies in one.

    Users keep data under such names too. So the answer may decide what is stored, hidden or repeated, but never that
    a changed input is harmless.

    Args:
        path: Make it relative to the job's directory, to keep the folders above that from counting.
        of_tool: Accept only the names that tools choose, such as `__pycache__`, and not `cache` or `token_cache`.
    """
    return any(match["tool"] or not of_tool for match in _CACHE_FOLDER.finditer(path))
