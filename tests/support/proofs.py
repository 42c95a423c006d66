"""Both sides of the proofs of a token, for the tests' stand-ins for agents and controllers."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from http.server import BaseHTTPRequestHandler

from websockets.asyncio.client import ClientConnection
from websockets.asyncio.server import ServerConnection
from websockets.http11 import Request, Response

from keepstep.agent.control.client import challenge_of
from keepstep.wire.codec import encode
from keepstep.wire.messages import AgentHello
from keepstep.wire.transport import auth

CHALLENGE = "the-challenge-of-a-stand-in"


async def send_hello(socket: ClientConnection, hello: AgentHello, token: str) -> None:
    """Send an agent's hello with a proof of `token`."""
    await socket.send(encode(replace(hello, proof=auth.prove(token, challenge_of(socket), auth.AGENT))))


def add_challenge(socket: ServerConnection, request: Request, response: Response) -> None:
    """The `process_response` of a server that stands in for a controller."""
    response.headers[auth.CHALLENGE_HEADER] = CHALLENGE


def has_token(hello: AgentHello, token: str) -> bool:
    return auth.proven_access(hello.proof, token, CHALLENGE, auth.AGENT) == "full"


def welcome_proof(hello: AgentHello, token: str) -> str:
    return auth.prove(token, hello.challenge, auth.CONTROLLER)


def is_proven(request: BaseHTTPRequestHandler, body: bytes, token: str) -> bool:
    """Return whether a POST answers `CHALLENGE` with `token`."""
    digest = hashlib.sha256(body).hexdigest()
    proof = auth.prove(token, CHALLENGE, "POST", request.path, "", digest)
    return request.headers["Authorization"] == f"{auth.PROOF_SCHEME} {CHALLENGE} {digest} {proof}"
