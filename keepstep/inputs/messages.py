"""Shared parts of the messages about users' input: quoting, suggestions and warnings."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from keepstep.escaping import for_terminal

_QUOTED_CHARS = 40


def shortened(text: str) -> str:
    """Return the beginning of a user's text, so that it fits in a one-line message."""
    return text if len(text) <= _QUOTED_CHARS else text[:_QUOTED_CHARS] + "..."


def quoted(text: str) -> str:
    """Return a user's text shortened, in quotes, and with control characters escaped."""
    return repr(shortened(text))


def closest(name: str, known: Iterable[str], *, cutoff: float = 0.7) -> str | None:
    """Return the known name that `name` most likely misspells, ignoring case, or None."""
    import difflib  # only needed for bad input

    by_folded = {one.casefold(): one for one in known}
    found = difflib.get_close_matches(name[:100].casefold(), by_folded, n=1, cutoff=cutoff)
    return by_folded[found[0]] if found else None


def warn(message: str) -> None:
    """Print a warning about input that is accepted but may not do what the user intends."""
    print(f"keepstep: warning: {for_terminal(message)}", file=sys.stderr, flush=True)
