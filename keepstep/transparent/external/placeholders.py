"""The values that a warm-up has got in place of a service's answers, such as the ID of a run that does not exist.

A job that resumes with changes takes the values that its setup now computes differently. It must not take these.
"""

from __future__ import annotations

from pathlib import PurePath

# A shorter text may be part of another one by chance.
_MIN_EMBEDDED_CHARS = 16

_texts: set[str] = set()
#: Prefixes of the names of classes whose instances hold nothing but such answers.
type_prefixes: list[str] = []


def add(text: str) -> str:
    """Note that `text` is made up, and return it."""
    _texts.add(text)
    return text


def is_in(value: object) -> bool:
    """Return whether a plain value is a placeholder, or is built from one like a path with a run's ID."""
    if type(value) is tuple:
        return any(map(is_in, value))
    if not isinstance(value, str | PurePath):
        return False
    whole = str(value)
    return whole in _texts or any(
        len(text) >= _MIN_EMBEDDED_CHARS and text in whole for text in _texts.copy()
    )
