"""Limits of this job's protection that the status should name, such as an integration that does not work.

A notice changes neither the protection nor the verification. Any thread may add one, also before the process has a
rank. Must not import torch.
"""

from __future__ import annotations

# More than the controller shows, so that it can say that some are left out.
_MAX_NOTICES = 32

_notices: list[str] = []
_sent_count = 0


def add(text: str) -> None:
    """Have the launcher print `text` once and the status show it. It names the cause, the consequence and the fix."""
    if text not in _notices and len(_notices) < _MAX_NOTICES:
        _notices.append(text)


def take_unsent() -> list[str]:
    """Return the notices that were added since the last call. Only the training thread calls this."""
    global _sent_count
    unsent = _notices[_sent_count:]
    _sent_count += len(unsent)
    return unsent
