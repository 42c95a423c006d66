"""Reads JSON request bodies, with a size limit, and writes JSON responses."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse

MAX_BODY_BYTES = 64 << 10
PROVEN_DIGEST = "keepstep.body_sha256"  # key in the ASGI scope of a request that came with a proof


def to_json(content: Any) -> bytes:
    """Return JSON in ASCII. UTF-8 cannot encode the surrogates that stand for a file name's undecodable bytes."""
    return json.dumps(content, allow_nan=False, separators=(",", ":")).encode()


class JsonResponse(JSONResponse):
    """A response whose body is from `to_json`."""

    def render(self, content: Any) -> bytes:
        return to_json(content)


async def read_body(request: Request) -> bytes:
    """Read the request body. Raises HTTPException 413 if it is too large, and 401 if its proof is for another."""
    data = bytearray()
    async for chunk in request.stream():
        data += chunk
        if len(data) > MAX_BODY_BYTES:
            raise HTTPException(413, "the request is too large")
    if request.scope.get(PROVEN_DIGEST) not in (None, hashlib.sha256(data).hexdigest()):
        raise HTTPException(401, "the request was changed on its way")
    return bytes(data)


def parse_json(data: bytes) -> Any:
    """Parse JSON. Raises HTTPException 400 if it is invalid."""
    try:
        return json.loads(data)
    except (ValueError, RecursionError):
        raise HTTPException(400, "the request is not JSON") from None


async def read_json_object(request: Request) -> dict[str, Any]:
    """Read the body as a JSON object. Raises HTTPException 400 or 413 otherwise."""
    value = parse_json(await read_body(request))
    if not isinstance(value, dict):
        raise HTTPException(400, "expected a JSON object")
    return value
