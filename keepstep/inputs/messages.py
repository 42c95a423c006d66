"""Shared parts of the messages about users' input: quoting, suggestions and warnings."""

from __future__ import annotations

import sys
from collections.abc import Iterable

_QUOTED_CHARS = 40


def quoted(text: str) -> str:
    """Return a user's text for a one-line message: shortened, in quotes, with control characters escaped."""
    return repr(text if len(text) <= _QUOTED_CHARS else text[:_QUOTED_CHARS] + "...")


def closest(name: str, known: Iterable[str], *, cutoff: float = 0.7) -> str | None:
    """Return the known name that `name` most likely misspells, ignoring case, or None."""
    import difflib  # only needed for bad input

    by_folded = {one.casefold(): one for one in known}
    found = difflib.get_close_matches(name[:100].casefold(), by_folded, n=1, cutoff=cutoff)
    return by_folded[found[0]] if found else None


def warn(message: str) -> None:
    """Print a warning about input that is accepted but may not do what the user intends."""
    print(f"keepstep: warning: {message}", file=sys.stderr, flush=True)
