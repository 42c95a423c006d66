"""First contact with a controller: check the token, and get the job name and our local address.

Permanent errors (`UsageError`) are distinguished from those worth retrying (`NotReachable`).
"""

from __future__ import annotations

import hashlib
import http.client
import json
import socket
import ssl
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

from keepstep.config.addresses import Endpoint
from keepstep.errors import KeepstepError, UsageError
from keepstep.wire.transport.address import parse_address
from keepstep.wire.transport.auth import CHALLENGE_HEADER, CHALLENGE_PATH, PROOF_SCHEME, prove, read_token
from keepstep.wire.transport.tls import TlsFiles, failure_reason, wait_for_rejection

ATTEMPT_TIMEOUT_S = 5.0
MAX_RESPONSE_BYTES = 64 << 20


class NotReachable(KeepstepError):  # noqa: N818  # a retryable outcome
    """The controller is not reachable yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerInfo:
    """The result of the first request to a controller.

    Attributes:
        local_address: This machine's address on the connection.
        agent_address: The address of the controller's embedded agent. Empty until it listens, and None
            if there is no embedded agent.
    """

    job: str
    local_address: str
    agent_address: str | None = None


def connection_to(endpoint: Endpoint, tls: TlsFiles | None, timeout_s: float) -> http.client.HTTPConnection:
    """Return an unopened HTTP connection. It bypasses proxies and tries every address of the host."""
    if tls is None:
        return http.client.HTTPConnection(endpoint.host, endpoint.port, timeout=timeout_s)
    context = tls.client(by_name=endpoint.named)
    return http.client.HTTPSConnection(endpoint.host, endpoint.port, timeout=timeout_s, context=context)


def send_request(
    connection: http.client.HTTPConnection, token: str, method: str, target: str, body: bytes | None = None
) -> http.client.HTTPResponse:
    """Make a request of the API without revealing `token`. Raises OSError or HTTPException."""
    if method == "GET":
        authorization = f"Bearer {read_token(token)}"
    else:
        answer = send_request(connection, token, "GET", CHALLENGE_PATH)
        if answer.status == http.client.NOT_FOUND:
            raise http.client.HTTPException("it runs an earlier release of Keepstep, whose command you need")
        if (challenge := answer.getheader(CHALLENGE_HEADER)) is None:
            return answer  # a rejection
        answer.read(MAX_RESPONSE_BYTES)
        path, _, query = target.partition("?")
        digest = hashlib.sha256(body or b"").hexdigest()
        proof = prove(token, challenge, method, unquote(path), query, digest)
        authorization = f"{PROOF_SCHEME} {challenge} {digest} {proof}"
    connection.request(method, target, body, headers={"Authorization": authorization})
    return connection.getresponse()


def probe_controller(endpoint: Endpoint, token: str, tls: TlsFiles | None) -> ControllerInfo:
    """Query the controller once. Raises NotReachable if a retry may succeed, and UsageError if it cannot."""
    peer = f"the controller at {endpoint}"
    connection = connection_to(endpoint, tls, ATTEMPT_TIMEOUT_S)
    verifying_certificate = False
    try:
        connection.connect()
        local = str(connection.sock.getsockname()[0])
        if isinstance(connection.sock, ssl.SSLSocket):
            verifying_certificate = True
            wait_for_rejection(connection.sock)
            verifying_certificate = False
        answer = send_request(connection, token, "GET", "/api/job")
        status, text = answer.status, answer.read(MAX_RESPONSE_BYTES)
    except ssl.SSLError as error:
        raise UsageError(failure_reason(error, peer) or str(error)) from None
    except (http.client.RemoteDisconnected, http.client.BadStatusLine, ConnectionResetError) as error:
        if tls is not None and verifying_certificate:
            raise UsageError(
                f"{peer} closed the connection after receiving our certificate: check that it uses the "
                "same --tls-ca"
            ) from None
        if tls is None:
            hint = "it may require TLS (--tls-cert, --tls-key, --tls-ca)"
            raise NotReachable(f"it closed the connection without a response: {hint}") from None
        raise NotReachable(f"it closed the connection without a response ({error})") from None
    except OSError as error:
        raise NotReachable(error.strerror or str(error) or type(error).__name__) from None
    except http.client.HTTPException as error:
        raise UsageError(f"{endpoint} is not a Keepstep controller ({error!r})") from None
    finally:
        connection.close()
    if status == 401:
        raise UsageError(f"{peer} rejected the token: check that every node uses the same token file")
    if status != 200:
        raise UsageError(f"{endpoint} is not a Keepstep controller (HTTP status {status})")
    job, agent_address = _parse_job(endpoint, text)
    return ControllerInfo(job=job, local_address=local, agent_address=agent_address)


def _parse_job(endpoint: Endpoint, text: bytes) -> tuple[str, str | None]:
    try:
        body: Any = json.loads(text)
        job, agent_address = body["job"], body.get("beside")
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        job = agent_address = None
    if not isinstance(job, str) or not job or "/" in job or job.startswith("."):
        raise UsageError(f"{endpoint} is not a Keepstep controller")
    return job, agent_address if isinstance(agent_address, str) else None


def check_agent_reachable(info: ControllerInfo, endpoint: Endpoint) -> None:
    """Check that the controller's embedded agent is reachable. A router may forward only the controller's
    port.

    The controller has just responded, so its machine is known to be up. Raises NotReachable while the agent is
    not listening yet, and UsageError if it is unreachable.
    """
    if info.agent_address is None:
        return
    if not info.agent_address:
        raise NotReachable("the agent on that machine is not listening yet")
    try:
        socket.create_connection(parse_address(info.agent_address), ATTEMPT_TIMEOUT_S).close()
    except (OSError, ValueError) as error:
        raise UsageError(
            f"{endpoint} responds, but the agent on that machine is unreachable at its advertised "
            f"address {info.agent_address} ({getattr(error, 'strerror', None) or error}): start it with "
            "--advertise ADDRESS, using one of its own addresses that this machine can reach (not the "
            "external address of a NAT router), or open the firewall between them"
        ) from None


def http_url(url: str) -> str:
    """Convert the agents' WebSocket URL of a controller to the HTTP URL that users pass to --join."""
    return url.removesuffix("/agent").replace("ws", "http", 1)
