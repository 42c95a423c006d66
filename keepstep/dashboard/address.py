"""The URL of a dashboard. The launcher imports this module, so it must stay light."""

from __future__ import annotations

import os
import socket
from pathlib import Path

from keepstep.config.addresses import is_loopback, is_wildcard
from keepstep.system import private_files
from keepstep.wire.transport.address import format_address


def page_url(listener: socket.socket, token: str) -> str:
    """Return the page's URL. The token is in the fragment, which browsers never send to a server."""
    host, port = listener.getsockname()[:2]
    return (
        f"http://{format_address(socket.gethostname() if is_wildcard(host) else host, port)}/#token={token}"
    )


def announcement(url: str, file: Path) -> str:
    """Return the line that tells the user the URL. Raises OSError.

    Others can often read a scheduler's copy of the output, so only a terminal gets the URL, and `file` has it too.
    """
    private_files.replace(file, f"{url}\n")
    return f"dashboard: {url}" if os.isatty(1) else f"dashboard: its URL is in {file.absolute()}"


def is_private(listener: socket.socket) -> bool:
    """Return whether only this machine can connect."""
    return is_loopback(listener.getsockname()[0])


def exposure_warning(listener: socket.socket) -> str | None:
    """Return a warning if other machines can connect."""
    if is_private(listener):
        return None
    return (
        "the dashboard uses plain HTTP, so its view token crosses the network unencrypted, and other machines "
        "cannot migrate or drain: prefer loopback and an SSH tunnel"
    )
