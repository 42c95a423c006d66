"""The CPU operations of an NCCL group other than the world, which has no gloo connections at first.

gloo connects every pair of a group's ranks, and most NCCL groups never see a CPU tensor. So:

- Sends and receives use the world's connections, under tags of the group's own. They involve only two members, so
  they could not connect a group.
- Barriers consist of such messages, until the group has connections.
- The first other collective connects the group. All members issue a group's collectives in the same order, also in a
  replay, so they agree on which one that is.

A thread runs the barriers and connects, because an asynchronous collective must return before its peers arrive.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import threading
from collections import deque
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from keepstep.worker.groups.barriers import BARRIER_TAG
from keepstep.worker.groups.gloo import OPERATION_TIMEOUT, GlooFabric, are_connected, set_backend_timeout
from keepstep.worker.groups.p2p import ThreadedWork
from keepstep.worker.groups.work import outputs_of
from keepstep.worker.process.errors.error_origin import describe_setup_failure

_CPU = torch.device("cpu")
_HASHED_TAG_BITS = 29


class _QueuedWork(dist.Work):
    """A collective that a thread starts later. Unlike a message's, its `wait` can time out without harm."""

    def __init__(self, outputs: list[torch.Tensor]) -> None:
        super().__init__()
        self._outputs = outputs
        self._error: str | None = None  # an exception would keep its frames, and so the groups, alive
        self._ended = threading.Event()
        self._outcome: torch.futures.Future[Any] = torch.futures.Future()
        # C++ code, such as DDP's reducer, sees an error only if a callback has raised it.
        self._future = self._outcome.then(functools.partial(_outputs_unless_failed, outputs))

    def end(self, error: Exception | None = None) -> None:
        self._error = None if error is None else str(error)
        self._ended.set()
        with contextlib.suppress(RuntimeError):  # an abort may have completed the future, to free its waiter
            self._outcome.set_result(self._error)

    def follow(self, native: Any) -> None:
        """Wait for gloo's operation, and end with it. Not every operation has a future."""
        try:
            native.wait()
        except Exception as error:
            self.end(error)
        else:
            self.end()

    def wait(self, timeout: timedelta | None = None) -> bool:
        if not self._ended.wait(timeout.total_seconds() if timeout else None):
            raise RuntimeError(f"not completed within {timeout}")
        if self._error is not None:
            raise RuntimeError(self._error)
        return True

    def is_completed(self) -> bool:
        return self._ended.is_set()

    def is_success(self) -> bool:
        return self._ended.is_set() and self._error is None

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future

    def result(self) -> list[torch.Tensor]:
        return self._outputs


def _outputs_unless_failed(
    outputs: list[torch.Tensor], outcome: torch.futures.Future[Any]
) -> list[torch.Tensor]:
    if (error := outcome.value()) is not None:
        raise RuntimeError(error)
    return outputs


class _QueuedCall(NamedTuple):
    name: str
    arguments: tuple[Any, ...]
    is_inference: bool  # the mode of the caller's thread
    work: _QueuedWork


class _MessageWork(dist.Work):
    """A send or receive on the world's connections, with the group's timeout and rank numbers."""

    def __init__(self, native: Any, ranks: Sequence[int], timeout: timedelta) -> None:
        super().__init__()
        self._native = native
        self._ranks = ranks
        self._timeout = timeout

    def wait(self, timeout: timedelta | None = None) -> bool:
        return bool(self._native.wait(timeout or self._timeout))

    def is_completed(self) -> bool:
        return bool(self._native.is_completed())

    def _source_rank(self) -> int:
        return self._ranks.index(self._native._source_rank())


class LateGlooGroup:
    """Has the operations of a gloo group. Any thread may call them.

    Args:
        world: The connected gloo group of all ranks.
        name: Equal on all members, and unique in the generation.
        ranks: The members' ranks in the world.
        connect: Waits at most the given seconds for all members, and returns their connected gloo group.
    """

    def __init__(
        self,
        fabric: GlooFabric,
        world: dist.ProcessGroup,
        name: str,
        ranks: Sequence[int],
        connect: Callable[[float], dist.ProcessGroup],
    ) -> None:
        self._fabric = fabric
        self._world = world
        self._ranks = ranks
        self._connect = connect
        self._rank = ranks.index(world.rank())
        # Tags have 31 bits. The top two keep a group's ordinary tags and its barrier apart from the world's.
        digest = int.from_bytes(hashlib.sha256(name.encode()).digest(), "big")
        self._tag_mask = (0b10 << _HASHED_TAG_BITS) | digest % (1 << _HASHED_TAG_BITS)
        self._timeout = OPERATION_TIMEOUT
        self._lock = threading.Lock()
        self._queue: deque[_QueuedCall] = deque()
        self._connected: dist.ProcessGroup | None = None
        self._failure: str | None = None

    def rank(self) -> int:
        return self._rank

    def size(self) -> int:
        return len(self._ranks)

    def set_timeout(self, timeout: timedelta) -> None:
        """Apply `timeout` to later operations."""
        self._timeout = timeout
        if self._connected is not None:
            set_backend_timeout(self._connected._get_backend(_CPU), timeout)

    def is_connected(self) -> bool:
        """Return whether no connection that the group has used has failed."""
        if self._failure is not None or self._fabric.is_aborted:
            return False
        own = self._connected
        return are_connected(self._world, self._ranks) and (
            own is None or are_connected(own, range(self.size()))
        )

    # ---- messages -------------------------------------------------------------------------------

    def send(self, tensors: list[torch.Tensor], peer: int, tag: int) -> dist.Work:
        return self._message(self._world.send(tensors, self._world_rank(peer), tag ^ self._tag_mask))

    def recv(self, tensors: list[torch.Tensor], peer: int, tag: int) -> dist.Work:
        return self._message(self._world.recv(tensors, self._world_rank(peer), tag ^ self._tag_mask))

    def recv_anysource(self, tensors: list[torch.Tensor], tag: int) -> dist.Work:
        return self._message(self._world.recv_anysource(tensors, tag ^ self._tag_mask))

    def _message(self, native: Any) -> dist.Work:
        return _MessageWork(native, self._ranks, self._timeout)

    def _world_rank(self, peer: int) -> int:
        if not 0 <= peer < self.size():
            raise ValueError(f"rank {peer} is not in the group of {self.size()} ranks")
        return self._ranks[peer]

    # ---- collectives ----------------------------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        return functools.partial(self._collective, name)

    def _collective(self, name: str, *arguments: Any) -> Any:
        with self._lock:
            if self._connected is not None and not self._queue:
                return getattr(self._connected, name)(*arguments)
            work = _QueuedWork(outputs_of(name, arguments))
            self._queue.append(_QueuedCall(name, arguments, torch.is_inference_mode_enabled(), work))
            if len(self._queue) == 1:
                ThreadedWork(self._run_queue).start()
        return work

    def _run_queue(self) -> None:
        """Start the queued calls in order. Each stays in the queue until then, so that no later one overtakes it."""
        has_more = True
        while has_more:
            call = self._queue[0]
            try:
                self._start(call)
            except Exception as error:
                call.work.end(error)
            with self._lock:
                self._queue.popleft()
                has_more = bool(self._queue)

    def _start(self, call: _QueuedCall) -> None:
        if self._failure is not None:
            raise RuntimeError(self._failure)
        if self._connected is None:
            try:
                if call.name == "barrier":
                    self._pass_barrier()
                    ThreadedWork(call.work.end).start()  # a callback of its future may wait for a later call
                    return
                self._connected = self._connect(self._timeout.total_seconds())
            except Exception as error:  # the members no longer agree on their position
                self._failure = str(error) if call.name == "barrier" else describe_setup_failure(error)
                raise RuntimeError(self._failure) from None
            self.set_timeout(self._timeout)
        # After an abort, the script may use the tensors for something else.
        with self._fabric.unless_aborted(), torch.inference_mode(call.is_inference), torch.no_grad():
            native = getattr(self._connected, call.name)(*call.arguments)
        ThreadedWork(functools.partial(call.work.follow, native)).start()

    def _pass_barrier(self) -> None:
        """Run a dissemination barrier; see `keepstep.worker.groups.barriers`."""
        size = self.size()
        incoming = [torch.zeros(1, dtype=torch.uint8, device=_CPU)]
        outgoing = [torch.zeros(1, dtype=torch.uint8, device=_CPU)]
        for power in range((size - 1).bit_length()):
            receive = self.recv(incoming, (self._rank - (1 << power)) % size, BARRIER_TAG)
            send = self.send(outgoing, (self._rank + (1 << power)) % size, BARRIER_TAG)
            receive.wait()
            send.wait()
