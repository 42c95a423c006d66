"""What the server and an agent's link tell each other past ASGI, whose tasks and queues are most of a message's cost.

In: heartbeats, WebSocket's unsolicited pongs, meant for just this (RFC 6455, 5.5.3), and messages that can be taken at
once. Out: what need not wait, since all that was sent before is on its way.
"""

from __future__ import annotations

from collections.abc import Callable, MutableMapping
from typing import Any

_KEY = "keepstep.shortcut"


class Shortcut:
    """Of one connection. `heard` is called for each heartbeat, `told` with a message that came while none waited; False:
    it has to go the usual way. `write` sends a message at once; False: not now. `admit`: it is an agent's for sure."""

    def __init__(self, write: Callable[[bytes], bool], admit: Callable[[], None]) -> None:
        self.heard: Callable[[], None] = lambda: None
        self.told: Callable[[bytes], bool] = lambda data: False
        self.write = write
        self.admit = admit


def offer(
    scope: MutableMapping[str, Any], write: Callable[[bytes], bool], admit: Callable[[], None]
) -> Shortcut:
    """The server's side: a new connection, by its ASGI scope."""
    shortcut = scope["extensions"][_KEY] = Shortcut(write, admit)
    return shortcut


def take(
    scope: MutableMapping[str, Any], heard: Callable[[], None], told: Callable[[bytes], bool]
) -> Callable[[bytes], bool]:
    """The link's side: be told of heartbeats and messages from now on. Returns `write`."""
    shortcut: Shortcut = scope["extensions"][_KEY]
    shortcut.heard, shortcut.told = heard, told
    shortcut.admit()
    return shortcut.write
