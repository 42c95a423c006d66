"""Fetch a rank's record for its replacement, including the chunks of a large one."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from keepstep.errors import WireError
from keepstep.trainer.runtime.peer_client import PeerDirectory, Route
from keepstep.wire import framing
from keepstep.wire.chunks import Chunk, digests_of, pack_request
from keepstep.wire.messages import Fetched

if TYPE_CHECKING:
    from keepstep.trainer.runtime.session import Session

_REQUESTS_IN_FLIGHT = 8


def fetch_record(session: Session, rank: int, lineage: str) -> Fetched:
    """Return the self-contained record of ``rank`` at ``lineage``. Its ``data`` is None if there is none.

    Raises:
        OSError, KeepstepError: If an agent does not answer.
    """
    answer = session.link.fetch("record", rank, lineage=lineage)
    digests = digests_of(answer.data or b"")
    if not digests:
        return answer
    data = download(session.directory, answer.holder, rank, digests)
    detail = answer.detail if data is not None else f"{answer.detail}, but a chunk is missing or corrupt"
    return replace(answer, data=data, detail=detail)


def download(directory: PeerDirectory, address: str, rank: int, digests: list[bytes]) -> bytes | None:
    """Return the concatenated chunks from the agent at ``address``, or None if one is missing or corrupt."""
    wanted = list(dict.fromkeys(digests))
    received = {}
    with directory.dial(Route(address, address), "keep", lambda _: None) as connection:
        for first in range(0, len(wanted), _REQUESTS_IN_FLIGHT):
            batch = wanted[first : first + _REQUESTS_IN_FLIGHT]
            connection.sendall(b"".join(framing.frame(pack_request(rank, digest)) for digest in batch))
            for digest in batch:
                data = framing.recv_frame(connection)
                if data is None:
                    raise WireError(f"the agent at {address} disconnected while sending per-rank state")
                if Chunk(data).digest != digest:
                    return None
                received[digest] = data
    return b"".join(received[digest] for digest in digests)
