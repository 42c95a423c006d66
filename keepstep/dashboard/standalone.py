"""Serve a dashboard in the foreground, for `keepstep dashboard`."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import tempfile
import threading
import webbrowser
from collections.abc import Callable, Sequence
from pathlib import Path

from keepstep.client.job import Job, status_of
from keepstep.config.addresses import Endpoint
from keepstep.controller.api.server import bind
from keepstep.dashboard.address import announcement, exposure_warning, page_url
from keepstep.dashboard.server import Dashboard
from keepstep.escaping import for_html
from keepstep.ledger.rundir import new_token
from keepstep.system import private_files


def serve(
    job: Job,
    endpoint: Endpoint,
    node_dirs: Sequence[Path],
    *,
    browser: bool,
    show: Callable[[str], None],
    warn: Callable[[str], None],
) -> None:
    """Serve until SIGINT or SIGTERM. Raises KeepstepError if the job cannot be read or the port is taken."""
    status_of(job, most=0)
    token = new_token()

    async def run(listener: socket.socket, scratch: Path) -> None:
        stopped = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)
        dashboard, url = Dashboard(job, listener, token, node_dirs), page_url(listener, token)
        dashboard.start()
        if warning := exposure_warning(listener):
            warn(f"warning: {warning}")
        show(announcement(url, scratch / "dashboard.url"))
        show("Press Ctrl-C to stop it. The job is not affected.")
        if browser and _has_desktop():
            _open_browser(url, scratch / "open.html")
        await stopped.wait()
        await dashboard.stop()

    with bind(endpoint.host, endpoint.port) as listener, tempfile.TemporaryDirectory("keepstep") as scratch:
        asyncio.run(run(listener, Path(scratch)))


def _has_desktop() -> bool:
    """Return whether a graphical browser can open. A text browser would take over the terminal."""
    return bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))


def _open_browser(url: str, redirect: Path) -> None:
    """Open the URL through a private file, because other users can read a browser's command line."""
    private_files.write(
        redirect, f'<!doctype html><meta http-equiv="refresh" content="0;url={for_html(url)}">'
    )
    threading.Thread(target=webbrowser.open, args=[redirect.as_uri()], daemon=True).start()
