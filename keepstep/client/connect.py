"""First contact with a controller: check the token, and get the job name and our local address.

Permanent errors (`UsageError`) are distinguished from those worth retrying (`NotThere`).
"""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from dataclasses import dataclass
from typing import Any

from keepstep.config.addresses import Endpoint
from keepstep.errors import KeepstepError, UsageError
from keepstep.wire.address import parse_address
from keepstep.wire.tls import TlsFiles, await_objection, explain

ATTEMPT_TIMEOUT_S = 5.0
MAX_ANSWER_BYTES = 64 << 20


class NotThere(KeepstepError):  # noqa: N818  # a retryable outcome
    """The controller is not reachable yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Meeting:
    """The result of the first request to a controller.

    Attributes:
        local_address: This machine's address on the connection.
        beside: The advertised address of the controller's embedded agent. Empty until it listens, and None
            if there is no embedded agent.
    """

    job: str
    local_address: str
    beside: str | None = None


def connection_to(endpoint: Endpoint, tls: TlsFiles | None, timeout_s: float) -> http.client.HTTPConnection:
    """Return an unopened HTTP connection. It bypasses proxies and tries every address of the host."""
    if tls is None:
        return http.client.HTTPConnection(endpoint.host, endpoint.port, timeout=timeout_s)
    context = tls.client(by_name=endpoint.named)
    return http.client.HTTPSConnection(endpoint.host, endpoint.port, timeout=timeout_s, context=context)


def meet(endpoint: Endpoint, token: str, tls: TlsFiles | None) -> Meeting:
    """Query the controller once. Raises NotThere if a retry may succeed, and UsageError if it cannot."""
    whom = f"the controller at {endpoint}"
    connection = connection_to(endpoint, tls, ATTEMPT_TIMEOUT_S)
    shaken = False
    try:
        connection.connect()
        local = str(connection.sock.getsockname()[0])
        if isinstance(connection.sock, ssl.SSLSocket):
            shaken = True
            await_objection(connection.sock)
            shaken = False
        connection.request("GET", "/api/job", headers={"Authorization": f"Bearer {token}"})
        answer = connection.getresponse()
        status, text = answer.status, answer.read(MAX_ANSWER_BYTES)
    except ssl.SSLError as error:
        raise UsageError(explain(error, whom) or str(error)) from None
    except (http.client.RemoteDisconnected, http.client.BadStatusLine, ConnectionResetError) as error:
        if tls is not None and shaken:
            raise UsageError(
                f"{whom} closed the connection after receiving our certificate: check that it uses the "
                "same --tls-ca"
            ) from None
        if tls is None:
            hint = "it may require TLS (--tls-cert, --tls-key, --tls-ca)"
            raise NotThere(f"it closed the connection without a response: {hint}") from None
        raise NotThere(f"it closed the connection without a response ({error})") from None
    except OSError as error:
        raise NotThere(error.strerror or str(error) or type(error).__name__) from None
    except http.client.HTTPException as error:
        raise UsageError(f"{endpoint} is not a Keepstep controller ({error!r})") from None
    finally:
        connection.close()
    if status == 401:
        raise UsageError(f"{whom} rejected the token: check that every node uses the same token file")
    if status != 200:
        raise UsageError(f"{endpoint} is not a Keepstep controller (HTTP status {status})")
    job, beside = _job(endpoint, text)
    return Meeting(job=job, local_address=local, beside=beside)


def _job(endpoint: Endpoint, text: bytes) -> tuple[str, str | None]:
    try:
        body: Any = json.loads(text)
        job, beside = body["job"], body.get("beside")
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        job = beside = None
    if not isinstance(job, str) or not job or "/" in job or job.startswith("."):
        raise UsageError(f"{endpoint} is not a Keepstep controller")
    return job, beside if isinstance(beside, str) else None


def check_way(meeting: Meeting, endpoint: Endpoint) -> None:
    """Check that the controller's embedded agent is reachable. A router may forward only the controller's
    port.

    The controller has just responded, so its machine is known to be up. Raises NotThere while the agent is
    not listening yet, and UsageError if it is unreachable.
    """
    if meeting.beside is None:
        return
    if not meeting.beside:
        raise NotThere("the agent on that machine is not listening yet")
    try:
        socket.create_connection(parse_address(meeting.beside), ATTEMPT_TIMEOUT_S).close()
    except (OSError, ValueError) as error:
        raise UsageError(
            f"{endpoint} responds, but the agent on that machine is unreachable at its advertised "
            f"address {meeting.beside} ({getattr(error, 'strerror', None) or error}): start it with "
            "--advertise ADDRESS, using one of its own addresses that this machine can reach (not the "
            "external address of a NAT router), or open the firewall between them"
        ) from None


def page_of(url: str) -> str:
    """Convert the agents' WebSocket URL of a controller to the HTTP URL that users pass to --join."""
    return url.removesuffix("/agent").replace("ws", "http", 1)
