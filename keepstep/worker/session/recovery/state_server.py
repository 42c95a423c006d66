"""Start a server for this worker's state, with the job's address, token and TLS settings."""

from __future__ import annotations

from collections.abc import Callable

from keepstep.wire.transport.tls import TlsFiles
from keepstep.worker.session.session import Session
from keepstep.worker.transfer import StateServer


def start_state_server(
    session: Session,
    *,
    on_note: Callable[[str, int | None], None] | None = None,
    on_chunk: Callable[[int], None] = lambda count: None,
) -> StateServer:
    """Listen on the node's advertised address. See `StateServer` for the callbacks. Raises OSError."""
    files = TlsFiles.from_environment()
    tls = None if files is None else files.server()
    host = session.link.welcome.advertise
    token = session.identity.token
    return StateServer(host, token, tls=tls, on_note=on_note, on_chunk=on_chunk)
