"""The gate of ranks that share a node: an all-reduce (largest value) over words of their shared-memory pages.

Each rank writes one word into its own page and looks for those of the others. A word says generation,
number of the gate within it, and the value, so that one aligned store tells all of it: nobody is ever
seen half-way, and a word of an older generation passes for nothing. A rank can be one gate ahead of
another, never two, since the next gate needs everybody: two words a page, used by turns, are enough.
Nobody is woken: that would cost each gate a system call, and could take the core from whoever makes it.
What a passed gate means is decided elsewhere.

The gate of ranks on several nodes: an all-reduce (largest value) in as many rounds as N - 1 has binary digits.

In round k each rank sends the largest value that it has heard to the rank 2^k places after it, and hears from the one
as far before it. After the last round it has heard, directly or not, from everybody (the dissemination barrier:
Hensgen, Finkel, Manber, Two algorithms for barrier synchronization, 1988); to hear a value twice does no harm to a
maximum. gloo's own all-reduce passes it round a ring: 2 (N - 1) messages, one after the other.
What a passed gate means is decided elsewhere.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from keepstep.trainer.distributed.gloo import OPERATION_TIMEOUT
from keepstep.trainer.distributed.p2p import ThreadedWork
from keepstep.wire.shared_memory import GATE_WORDS

_GENERATION_BITS, _COUNT_BITS, _VALUE_BITS = 24, 24, 16
_COUNT_MASK = (1 << _COUNT_BITS) - 1
_HEAD_BYTES = mmap.PAGESIZE
# Ranks that all have a core of their own meet within this time mostly: cheaper than to fall asleep.
_SPIN_NS = 150_000
# Afterwards a nap lasts this part of the wait so far, and never longer than that many seconds.
_NAP_PART, _LONGEST_NAP_S = 1 / 16, 0.002


class _Words:
    """The gate's words of one page, mapped on their own: a page's records are nobody else's business."""

    def __init__(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            self._map = mmap.mmap(descriptor, _HEAD_BYTES)
        finally:
            os.close(descriptor)
        self.values = memoryview(self._map).cast("Q")

    def close(self) -> None:
        self.values.release()
        self._map.close()


class NodeGate:
    """This rank's gate in one generation. `own`: path of its page; `others`: those of all other ranks.

    Raises OSError when a page cannot be mapped.
    """

    def __init__(self, generation: int, own: str, others: Sequence[str]) -> None:
        self._tag = generation & ((1 << _GENERATION_BITS) - 1)
        self._base = generation
        self._count = 0
        self._own = _Words(own)
        self._others = [_Words(path) for path in others]
        self._spin_ns = _SPIN_NS if len(os.sched_getaffinity(0)) > len(self._others) else 0

    def reduce(self, value: int, interrupted: Callable[[], bool]) -> int | None:
        """Contribute, wait for all; the largest contribution, or None once `interrupted()`.

        `value`: 0, or the number of a generation that comes after this one.
        """
        count = self._count = self._count + 1
        key = (self._tag << _COUNT_BITS | (count & _COUNT_MASK)) << _VALUE_BITS
        ahead = min(value - self._base, (1 << _VALUE_BITS) - 1) if value else 0
        word = GATE_WORDS[count & 1]
        self._own.values[word] = key | ahead

        began_ns = time.monotonic_ns()
        for other in self._others:
            values = other.values
            while (seen := values[word]) >> _VALUE_BITS != key >> _VALUE_BITS:
                if interrupted():
                    return None
                waited_ns = time.monotonic_ns() - began_ns
                if waited_ns >= self._spin_ns:
                    time.sleep(min(_LONGEST_NAP_S, _NAP_PART * waited_ns * 1e-9))
            ahead = max(ahead, seen & ((1 << _VALUE_BITS) - 1))
        return self._base + ahead if ahead else 0

    def close(self) -> None:
        """Unmap. Nobody may be inside `reduce`."""
        for words in (self._own, *self._others):
            words.close()


GATE_TAG = (1 << 31) - 1  # the largest that gloo takes; a script's sends and receives may have any other
_CPU = torch.device("cpu")


class _Round:
    """One message to a rank and one from another. No two rounds have the same peers: one tag is enough."""

    __slots__ = ("after", "before", "heard", "receive", "told")

    def __init__(self, after: int, before: int) -> None:
        self.after, self.before = after, before
        self.told, self.heard = (torch.zeros(1, dtype=torch.int64) for _ in range(2))
        self.receive: Any = None


class FarGate:
    """This rank's gate in one generation, over its inner world group. Raises RuntimeError when that is broken."""

    def __init__(self, inner: Any, rank: int, size: int) -> None:
        # gloo's own half, where there is no other: one layer less at every message
        self._peers: Any = inner._get_backend(_CPU) if type(inner) is dist.ProcessGroup else inner
        self._rounds = [
            _Round((rank + (1 << k)) % size, (rank - (1 << k)) % size) for k in range((size - 1).bit_length())
        ]
        self.largest = 0  # of all contributions, once a gate is passed
        self._expect()

    def contribute(self, value: int) -> ThreadedWork:
        """Tell `value`, and hear from all others: over when that is done."""
        self.largest = value
        return ThreadedWork(self._reduce)

    def _expect(self) -> None:
        # gloo sends a message when its receiver is known to wait for it: told now, it costs the next gate no time.
        for one in self._rounds:
            one.receive = self._peers.recv([one.heard], one.before, GATE_TAG)

    def _reduce(self) -> None:
        sends = []
        for one in self._rounds:
            one.told.fill_(self.largest)
            sends.append(self._peers.send([one.told], one.after, GATE_TAG))
            one.receive.wait(OPERATION_TIMEOUT)
            self.largest = max(self.largest, int(one.heard))
        for send in sends:
            send.wait(OPERATION_TIMEOUT)
        self._expect()
