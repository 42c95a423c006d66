"""Fetch a rank's record for its replacement, including the chunks of a large one."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from keepstep.errors import WireError
from keepstep.wire.chunks import Chunk, digests_of, pack_request
from keepstep.wire.messages import NEWEST, Fetched
from keepstep.wire.transport import framing
from keepstep.worker.process.connections.peer_client import PeerDirectory, PeerRoute

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

_REQUESTS_IN_FLIGHT = 8
_NEWEST_ATTEMPTS = 5
_LOOKUP_ATTEMPTS = 3
_LOOKUP_PAUSE_S = 0.5


def retry_lookup(fetch: Callable[[], Fetched]) -> Fetched:
    """Repeat a lookup that finds nothing, because an agent that is busy with a failure may miss its deadline."""
    for _ in range(_LOOKUP_ATTEMPTS - 1):
        if (answer := fetch()).data is not None:
            return answer
        time.sleep(_LOOKUP_PAUSE_S)
    return fetch()


def fetch_record(session: Session, rank: int, lineage: str) -> Fetched:
    """Return the self-contained record of ``rank`` at ``lineage``. Its ``data`` is None if there is none.

    Raises:
        OSError, KeepstepError: If an agent does not answer.
    """
    return with_chunks(session.directory, rank, session.link.fetch("record", rank, lineage=lineage), {})


def fetch_newest_record(session: Session, rank: int) -> Fetched:
    """Like `fetch_record`, for the last record that ``rank`` stored. Its step may not have been committed.

    A rank that is still training deletes the chunks of old records, so the request is repeated if one is missing.
    """
    received: dict[bytes, bytes] = {}
    for _ in range(_NEWEST_ATTEMPTS):
        index = session.link.fetch("record", rank, lineage=NEWEST)
        answer = with_chunks(session.directory, rank, index, received)
        if answer.data is not None or index.data is None:
            break
    return answer


def with_chunks(
    directory: PeerDirectory, rank: int, answer: Fetched, received: dict[bytes, bytes]
) -> Fetched:
    """Replace the index in ``answer`` with the record that it lists. ``received`` is as in `download`."""
    digests = digests_of(answer.data or b"")
    if not digests:
        return answer
    data = download(directory, answer.holder, rank, digests, received)
    detail = answer.detail if data is not None else f"{answer.detail}, but a chunk is missing or corrupt"
    return replace(answer, data=data, detail=detail)


def download(
    directory: PeerDirectory,
    address: str,
    rank: int,
    digests: list[bytes],
    received: dict[bytes, bytes] | None = None,
) -> bytes | None:
    """Return the concatenated chunks from the agent at ``address``, or None if one is missing or corrupt.

    Chunks in ``received`` are not requested again, and new ones are added to it.
    """
    received = {} if received is None else received
    wanted = [digest for digest in dict.fromkeys(digests) if digest not in received]
    complete = True
    with directory.dial(PeerRoute(address, address), "keep", lambda _: None) as connection:
        for first in range(0, len(wanted), _REQUESTS_IN_FLIGHT):
            batch = wanted[first : first + _REQUESTS_IN_FLIGHT]
            connection.sendall(b"".join(framing.frame(pack_request(rank, digest)) for digest in batch))
            for digest in batch:
                data = framing.recv_frame(connection)
                if data is None:
                    raise WireError(f"the agent at {address} disconnected while sending per-rank state")
                if Chunk(data).digest == digest:
                    received[digest] = data
                else:
                    complete = False
    return b"".join(received[digest] for digest in digests) if complete else None
