"""The two implementations of the commit barrier's max all-reduce. The caller interprets the result.

`LocalBarrier` is used if all ranks share a node. Each rank writes one word to its own shared-memory segment
and polls those of the others. The word holds the generation, the barrier count and the value, so one aligned
store publishes all three, and a word from an older generation never matches. A rank can be at most one
barrier ahead of another, so two alternating words per segment suffice. Waiters are not woken: that would cost
a system call per barrier, and could preempt the caller.

`NetworkBarrier` is a dissemination barrier (Hensgen, Finkel, Manber, Two algorithms for barrier
synchronization, 1988) with ceil(log2 N) rounds. In round k, each rank sends its current maximum to the rank
2^k after it, and receives from the rank 2^k before it. Receiving a value twice does not change a maximum.
gloo's own ring all-reduce would take 2 (N - 1) sequential messages.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from keepstep.wire.memory.shared_memory import BARRIER_WORDS
from keepstep.worker.groups.gloo import OPERATION_TIMEOUT
from keepstep.worker.groups.p2p import ThreadedWork

_GENERATION_BITS, _COUNT_BITS, _VALUE_BITS = 24, 24, 16
_COUNT_MASK = (1 << _COUNT_BITS) - 1
_HEAD_BYTES = mmap.PAGESIZE
# Ranks with a core each usually arrive within this time, so spinning is cheaper than sleeping.
_SPIN_NS = 150_000
# After that, each sleep lasts this fraction of the wait so far, up to the maximum.
_SLEEP_FRACTION, _MAX_SLEEP_S = 1 / 16, 0.002


class _Words:
    """The barrier words of one segment, mapped without the state records that follow them."""

    def __init__(self, path: str, opener: Callable[[str, int], int]) -> None:
        descriptor = opener(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            self._map = mmap.mmap(descriptor, _HEAD_BYTES)
        finally:
            os.close(descriptor)
        self.values = memoryview(self._map).cast("Q")

    def close(self) -> None:
        self.values.release()
        self._map.close()


class LocalBarrier:
    """This rank's shared-memory barrier for one generation.

    `own` is the path of its segment, and `others` are those of the other ranks. Raises OSError if one cannot
    be mapped.
    """

    def __init__(
        self, generation: int, own: str, others: Sequence[str], opener: Callable[[str, int], int] = os.open
    ) -> None:
        self._tag = generation & ((1 << _GENERATION_BITS) - 1)
        self._base = generation
        self._count = 0
        self._own = _Words(own, opener)
        self._others = [_Words(path, opener) for path in others]
        self._spin_ns = _SPIN_NS if len(os.sched_getaffinity(0)) > len(self._others) else 0

    def reduce(self, value: int, interrupted: Callable[[], bool]) -> int | None:
        """Contribute `value` and wait for all ranks. Return the maximum, or None once `interrupted()` is
        true.

        `value` is 0 or the number of a later generation.
        """
        count = self._count = self._count + 1
        key = (self._tag << _COUNT_BITS | (count & _COUNT_MASK)) << _VALUE_BITS
        ahead = min(value - self._base, (1 << _VALUE_BITS) - 1) if value else 0
        word = BARRIER_WORDS[count & 1]
        self._own.values[word] = key | ahead

        began_ns = time.monotonic_ns()
        for other in self._others:
            values = other.values
            while (seen := values[word]) >> _VALUE_BITS != key >> _VALUE_BITS:
                if interrupted():
                    return None
                waited_ns = time.monotonic_ns() - began_ns
                if waited_ns >= self._spin_ns:
                    time.sleep(min(_MAX_SLEEP_S, _SLEEP_FRACTION * waited_ns * 1e-9))
            ahead = max(ahead, seen & ((1 << _VALUE_BITS) - 1))
        return self._base + ahead if ahead else 0

    def close(self) -> None:
        """Unmap the segments. No thread may be inside `reduce`."""
        for words in (self._own, *self._others):
            words.close()


BARRIER_TAG = (1 << 31) - 1  # the largest tag that gloo accepts; scripts may use any other
# This one is arbitrary, so that no script is likely to have a message of the same tag pending.
MONITORED_BARRIER_TAG = 0x7D3A_91C5
_CPU = torch.device("cpu")


class _Round:
    """One send and one receive. No two rounds have the same peers, so one tag suffices."""

    __slots__ = ("after", "before", "incoming", "outgoing", "receive")

    def __init__(self, after: int, before: int) -> None:
        self.after, self.before = after, before
        self.outgoing, self.incoming = (torch.zeros(1, dtype=torch.int64) for _ in range(2))
        self.receive: Any = None


class NetworkBarrier:
    """This rank's barrier over the inner world group of one generation. Raises RuntimeError if the group
    fails.
    """

    def __init__(self, inner: Any, rank: int, size: int) -> None:
        # Call the gloo backend directly if it is the only one, which saves a dispatch per message.
        self._peers: Any = inner._get_backend(_CPU) if type(inner) is dist.ProcessGroup else inner
        self._rounds = [
            _Round((rank + (1 << k)) % size, (rank - (1 << k)) % size) for k in range((size - 1).bit_length())
        ]
        self.largest = 0  # the result, once the barrier has completed
        self._post_receives()

    def contribute(self, value: int) -> ThreadedWork:
        """Contribute `value`, and return a work that completes when all ranks have contributed."""
        self.largest = value
        return ThreadedWork(self._reduce)

    def _post_receives(self) -> None:
        # gloo only sends once the receive is posted. Posting it now takes that latency out of the next
        # barrier.
        for one in self._rounds:
            one.receive = self._peers.recv([one.incoming], one.before, BARRIER_TAG)

    def _reduce(self) -> None:
        sends = []
        for one in self._rounds:
            one.outgoing.fill_(self.largest)
            sends.append(self._peers.send([one.outgoing], one.after, BARRIER_TAG))
            one.receive.wait(OPERATION_TIMEOUT)
            self.largest = max(self.largest, int(one.incoming))
        for send in sends:
            send.wait(OPERATION_TIMEOUT)
        self._post_receives()
