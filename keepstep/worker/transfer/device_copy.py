"""Copy GPU state from one source to one target over NCCL, in chunks that are checksummed on the device.

Both ends must call with no other NCCL operation outstanding: communicators that are
used concurrently can deadlock. NCCL only ever touches a scratch buffer, so an abort cannot damage the state.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence

import torch
import torch.distributed as dist

from keepstep import clock
from keepstep.worker.tensors.device_budget import budget_of
from keepstep.worker.transfer.errors import TransferCancelledError, TransferError
from keepstep.worker.transfer.nccl_link import NcclLink

CHUNK_BYTES = 64 << 20
_HEADER_BYTES = 16  # the checksum, padded to keep the payload aligned
_POLL_S, _PEER_POLL_S = 0.0001, 0.05
_SOURCE, _TARGET = 0, 1


class DeviceCopy:
    """One end of one copy. Both ends pass flat uint8 tensors of the same sizes.

    Args:
        store: Shared by both ends.
        key: A prefix in the store that no other copy uses.
        checksum: Reduces a chunk to a signed 64-bit integer on its device.
        cancelled: Ends the copy with TransferCancelledError.
        timeout_s: The limit for communicator setup, and for each chunk.
        on_chunk: Called after each chunk.
    """

    def __init__(
        self,
        store: dist.Store,
        key: str,
        *,
        checksum: Callable[[torch.Tensor], int],
        cancelled: threading.Event,
        timeout_s: float,
        on_chunk: Callable[[], None] = lambda: None,
    ) -> None:
        self._store = store
        self._key = key
        self._checksum = checksum
        self._cancelled = cancelled
        self._timeout_s = timeout_s
        self._on_chunk = on_chunk

    def send(self, tensors: Sequence[torch.Tensor]) -> str | None:
        """Return None on success, or the reason why another transport must be used."""
        return self._run(_SOURCE, tensors)

    def receive(self, tensors: Sequence[torch.Tensor]) -> str | None:
        """Like `send`. Only verified chunks are written to `tensors`."""
        return self._run(_TARGET, tensors)

    def _run(self, rank: int, tensors: Sequence[torch.Tensor]) -> str | None:
        link = NcclLink(rank, self._wait)
        try:
            self._copy(link, rank, tensors)
        except (TransferError, torch.OutOfMemoryError) as error:
            if self._cancelled.is_set():
                raise TransferCancelledError("the NCCL transfer was cancelled") from None
            reason = str(error).partition("\n")[0]
            self._store.set(f"{self._key}/failed", reason)
            return reason
        finally:
            link.close()
        return None

    def _copy(self, link: NcclLink, rank: int, tensors: Sequence[torch.Tensor]) -> None:
        budget = budget_of(torch.device("cuda", torch.cuda.current_device()))
        # The source chooses for both ends: its script may be running, and a replacement has yet to see its peak.
        if rank == _SOURCE:
            self._store.set(f"{self._key}/chunk", str(min(CHUNK_BYTES, 2 * budget.piece_bytes)))
        chunk_bytes = int(self._get("chunk"))
        capacity = min(chunk_bytes, sum(tensor.nbytes for tensor in tensors))
        scratch = budget.count(torch.empty(_HEADER_BYTES + capacity, dtype=torch.uint8, device="cuda"))
        header = scratch[:8].view(torch.int64)
        # The ends meet in the store, where waiting can be cancelled, and agree on a random first sequence number.
        own_nonce = int.from_bytes(os.urandom(4), "little")
        self._store.set(f"{self._key}/nonce/{rank}", str(own_nonce))
        first_number = 1 + own_nonce + int(self._get(f"nonce/{1 - rank}"))
        link.connect(dist.PrefixStore(f"{self._key}/nccl", self._store), self._timeout_s)
        # The sequence number keeps an earlier chunk in the scratch buffer from passing as the current one.
        for number, parts in enumerate(_chunks(tensors, chunk_bytes), start=first_number):
            sizes = [part.nbytes for part in parts]
            message = scratch[: _HEADER_BYTES + sum(sizes)]
            payload = message[_HEADER_BYTES:]
            pairs = zip(parts, payload.split(sizes), strict=True)
            if rank == _SOURCE:
                for part, slot in pairs:
                    slot.copy_(part)
                self._wait(torch.cuda.current_stream().query)  # the checksum would block without a deadline
                header.fill_(self._checksum(payload) ^ number)
                link.send(message)
            else:
                link.receive(message)
                if header.item() != self._checksum(payload) ^ number:
                    raise TransferError("a chunk arrived with a wrong checksum")
                for part, slot in pairs:
                    part.copy_(slot)
            self._on_chunk()
        self._wait(torch.cuda.current_stream().query)
        # Neither end may free the communicator while the other's kernel still uses it.
        self._store.set(f"{self._key}/done/{rank}", "1")
        self._get(f"done/{1 - rank}")

    def _get(self, name: str) -> str:
        key = f"{self._key}/{name}"
        self._wait(lambda: self._store.check([key]), poll_s=0.002)
        return self._store.get(key).decode()

    def _wait(self, is_done: Callable[[], bool], poll_s: float = _POLL_S) -> None:
        started_s = checked_s = clock.running_s()
        while not self._cancelled.is_set():
            if is_done():
                return
            now_s = clock.running_s()
            if now_s - started_s > self._timeout_s:
                raise TransferError(f"no progress for {self._timeout_s:g} s")
            if now_s - checked_s > _PEER_POLL_S:
                checked_s = now_s
                if self._store.check([failed := f"{self._key}/failed"]):
                    raise TransferError(f"the peer reported: {self._store.get(failed).decode()}")
            time.sleep(poll_s)
        raise TransferCancelledError("the NCCL transfer was cancelled")


def _chunks(tensors: Sequence[torch.Tensor], chunk_bytes: int) -> Iterator[list[torch.Tensor]]:
    """Group consecutive slices of the tensors into chunks of `chunk_bytes`."""
    parts: list[torch.Tensor] = []
    free = chunk_bytes
    for rest in tensors:
        while rest.numel():
            part, rest = rest[:free], rest[free:]
            parts.append(part)
            free -= part.numel()
            if not free:
                yield parts
                parts, free = [], chunk_bytes
    if parts:
        yield parts
