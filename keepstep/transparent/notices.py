"""Limits of this job's protection that the status should name, such as an integration that does not work.

A notice changes neither the protection nor the verification. Any thread may add one, also before the process has a
rank. Must not import torch.
"""

from __future__ import annotations

import collections

_known: set[str] = set()
_unsent: collections.deque[str] = collections.deque()


def add(text: str) -> None:
    """Have the launcher print `text` once and the status show it. It names the cause, the consequence and the fix."""
    if text not in _known:
        _known.add(text)
        _unsent.append(text)


def take_unsent() -> list[str]:
    """Return the notices that were added since the last call. Only the training thread calls this."""
    return [_unsent.popleft() for _ in range(len(_unsent))]
