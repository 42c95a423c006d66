"""The connection to a rank's mirror: open it, queue entries, wait with a bound, and retry after a failure."""

from __future__ import annotations

import itertools
import secrets
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from keepstep import clock
from keepstep.core.text import size
from keepstep.core.types import Lineage
from keepstep.system.host_memory import has_room_for_copies
from keepstep.worker.mirror.rebuild_plans import INDEX_KEY
from keepstep.worker.mirror.transport.bodies import Body, HostBody
from keepstep.worker.mirror.transport.client import Entry, MirrorClient, MirrorWriter
from keepstep.worker.mirror.transport.delay import DelayMeter
from keepstep.worker.mirror.transport.entries import EntryTensors, TensorPart
from keepstep.worker.mirror.transport.staging import Staged, Stager, in_place
from keepstep.worker.mirror.transport.writer import DATA_CONNECTIONS

MIN_BYTES_PER_S = 50e6  # a slower mirror counts as unreachable
FIRST_RETRY_S, LAST_RETRY_S = 0.5, 300.0
FIRST_MOVE_RETRY_S = 10.0  # after an attempt that has stalled a step
MEMORY_CHECK_S = 1.0
_STABLE_WAITS = 100  # successful waits after which the delay before a retry starts over


@dataclass(frozen=True, slots=True)
class Assignment:
    node: str
    rank: int
    generation: int


@dataclass(frozen=True, slots=True)
class FailedMove:
    """An assigned node that has not taken the mirror. The first fields are those of `MirrorChanged`."""

    node: str
    failure: str
    reason: str
    retry_at_s: float


class Uplink:
    """Writes to the assigned mirror. Only `wanted` and `wake` may be used by other threads.

    Attributes:
        wanted: The latest assignment. `connect` follows it.
        node: The node that this object writes to, or retries.
        failure: As in `MirrorChanged`, with `reason`. It lasts until a retry has caught up.
        failed_move: Why `node` is still the former node.
        former_lineages: What the former mirror reaches, until it is deleted.
    """

    def __init__(
        self, client: MirrorClient, timeout_s: float, cancelled: Callable[[], bool], own_node: str = ""
    ) -> None:
        self._own_node = own_node
        self._client = client
        self._timeout_s = timeout_s
        self._cancelled = cancelled
        self.wanted: Assignment | None = None
        self.node = self.failure = self.reason = ""
        self.failed_move: FailedMove | None = None
        self.former_lineages: tuple[Lineage, ...] = ()
        self._former_node = ""  # its mirror can be continued, until the new one has covered a step
        self._returns_after_timeout = False
        self._move_retry_s = FIRST_MOVE_RETRY_S
        self._timed_out_s = 0.0  # or when the node last changed
        self._timed_out_step = 0
        self.step = 0
        self.is_open = False
        self.peak_bytes = 0
        self.delay = DelayMeter()
        self._device_wait_s = 0.0
        self.obsolete: set[str] = set()  # nodes whose mirrors can go once this one is complete
        self._writer: MirrorWriter | None = None
        self._opening: MirrorWriter | None = None  # on the node that the mirror is about to move to
        self._stager = Stager()
        self._mirror_bytes = 0  # reserved with the agent; the copies of one step never exceed it
        self._lacks_memory = False
        self._memory_check_due_s = 0.0
        self._keys = (f"{prefix}{n:x}" for prefix in [secrets.token_hex(5)] for n in itertools.count())
        self._stored: set[str] = set()
        self._foreign: set[str] = set()  # inherited entries with "/" in their keys, which no index names
        self._ticket = 0
        self._sending: deque[tuple[int, Staged]] = deque()
        self._in_place: deque[tuple[int, Staged]] = deque()  # the entries that read the caller's tensors
        self._in_place_wait_s = 0.0  # in this step
        self._indexes: deque[tuple[int, tuple[Lineage, ...]]] = deque()
        self._retry_at_s, self._retry_s, self._waits = 0.0, FIRST_RETRY_S, 0
        self._complete_at: int | None = None  # the ticket of the first index with this rank's own state

    @property
    def shares_memory(self) -> bool:
        """Whether entries are written straight into the agent's memory."""
        return self._writer is not None and self._writer.shares_memory

    @property
    def avoids_host_copies(self) -> bool:
        """Whether large entries are read from the caller's tensors, unless their GPU has room for a copy."""
        return self._lacks_memory or self.shares_memory

    @property
    def is_redirected(self) -> bool:
        """Whether `connect` would turn to another node: a newly assigned one, or the former after a failed move."""
        wanted = self.wanted
        move = self.failed_move
        if wanted is None:
            return False
        if move is not None and move.node == wanted.node:
            return self._writer is None
        return wanted.node != self.node

    def inherit(self, node: str) -> None:
        """Note the mirror of the rank's previous worker."""
        self.obsolete.add(node)
        self._former_node = node

    def connect(
        self, reserve_bytes: Callable[[], int], *, at_barrier: bool = True
    ) -> dict[str, Entry] | None:
        """Follow the assignment. If a mirror has just been opened, return the entries that it already has."""
        wanted = self.wanted
        if self._writer is not None and self._writer.failure:
            self.fail(self._writer.failure, self._writer.reason)
        if wanted is None:
            self._turn_to("")
            self.obsolete.clear()
        elif wanted.node == self.node:
            self.failed_move = None
        elif not self.failure and (self.is_open or self.failed_move):
            # By the barrier, the old mirror has the last update's checksums, so a return to it needs no bases.
            if at_barrier or self.node != self._own_node:
                self._try_move(wanted, reserve_bytes())
        else:
            self._turn_to(wanted.node)
        if wanted is None or self.is_open or clock.running_s() < self._retry_at_s:
            return None
        if self._writer is None:
            self._mirror_bytes = reserve_bytes()
            self._writer = self._client.writer(self.node, wanted.rank, wanted.generation, self._mirror_bytes)
        writer = self._writer
        if not (writer.done(0) if self.failure else self._wait(0, self._timeout_s)):
            return None
        self._foreign = {key for key in writer.entries if "/" in key}
        self.is_open, self._stored = True, set(writer.entries) - {INDEX_KEY} - self._foreign
        # This node's agent may be about to receive a mirror of the same size for each of its ranks.
        self._check_memory(2 * self._mirror_bytes)
        return writer.entries

    def put_bytes(self, data: bytes) -> str:
        """Queue an entry, and return its key."""
        return self._add(HostBody([data], len(data)))

    def put_parts(self, parts: Sequence[TensorPart], *, key: str | None = None) -> str:
        """Queue the parts, and return their key. They must not change until `publish` or `close` has returned."""
        return self.put_tensors(EntryTensors.of(parts), key=key)

    def put_tensors(self, entry: EntryTensors, *, key: str | None = None) -> str:
        """Like `put_parts`, for parts whose format is known."""
        if self._writer is not None and self._writer.failure:
            return self._add(HostBody((), 0), key)  # nothing is stored any more, so keep no tensors
        staged = in_place(entry) if self.avoids_host_copies else None
        if staged is None:
            return self._add_staged(self._stager.stage(entry), key)
        key = self._add_staged(staged, key)
        self._in_place.append((self._ticket, staged))
        # Parts can be temporary copies of tensors that are not contiguous, so only a few may exist at once.
        self._await_in_place(leave=DATA_CONNECTIONS)
        return key

    def put_copy(self, entry: EntryTensors) -> tuple[str, Tensor]:
        """Queue a copy of the parts. Returns its key and its payload, which is valid until `end_step`."""
        staged = self._stager.stage(entry)
        (payload,) = staged.sources
        return self._add_staged(staged), payload

    def publish(self, index: bytes, lineages: Iterable[Lineage], keep: set[str], *, complete: bool) -> None:
        """Queue a new index, which deletes all entries but `keep`."""
        assert self._writer is not None
        drop, self._stored = self._stored - keep, self._stored & keep
        self._ticket = self._writer.put(INDEX_KEY, (), step=self.step, meta=index, drop=drop)
        while len(self._indexes) > 1 and self._writer.done(self._indexes[1][0]):
            self._indexes.popleft()
        self._indexes.append((self._ticket, tuple(lineages)))
        if complete and self._complete_at is None:
            self._complete_at = self._ticket
        self._await_in_place(leave=0)

    def holds(self, key: str) -> bool:
        """Return whether an entry is stored or queued."""
        return key in self._stored

    def has_surplus(self, keep: set[str]) -> bool:
        return not self._stored <= keep

    def reachable(self) -> tuple[Lineage, ...]:
        """Return the lineages in the last acknowledged index."""
        writer = self._writer
        if writer is None or writer.failure:
            return ()
        return next((found for ticket, found in reversed(self._indexes.copy()) if writer.done(ticket)), ())

    def flush(self, *, backlog_bytes: int = -1) -> bool:
        """Wait until everything is acknowledged, and return whether it is. A timeout fails the mirror.

        Args:
            backlog_bytes: While a retry sends its first snapshot, do not wait unless more than this is queued.
        """
        writer = self._writer
        if writer is None or not self.is_open:
            return False
        queued_bytes = self._queued_bytes(writer)
        catching_up = self.failure and (self._complete_at is None or not writer.done(self._complete_at))
        if catching_up and queued_bytes <= backlog_bytes and not writer.failure:
            return False
        if not self._wait(self._ticket, self._timeout_s + queued_bytes / MIN_BYTES_PER_S):
            return False
        self.peak_bytes = max(self.peak_bytes, writer.peak_bytes)
        self._waits += 1
        if self._waits >= _STABLE_WAITS:
            self._retry_s = FIRST_RETRY_S
        if self._complete_at is not None:
            self.failure = self.reason = ""
        return True

    def discard_obsolete(self) -> None:
        """Delete the rank's earlier mirrors. Call once this one reaches a committed step."""
        if (wanted := self.wanted) is not None:
            for node in self.obsolete - {"", self.node, wanted.node}:
                self._client.discard(node, wanted.rank, wanted.generation)
        self.obsolete.clear()
        self.former_lineages = ()
        self._stored, self._foreign = self._stored | self._foreign, set()

    def end_step(self, backlog_bytes: int) -> bool:
        """Like `flush`, but also measure the wait and reuse the memory of acknowledged entries.

        Call once per step, when no copies of parts are in use.
        """
        began_s = clock.running_s()
        flushed = self.flush(backlog_bytes=backlog_bytes)
        now_s, writer = clock.running_s(), self._writer
        self._stager.trim()
        in_place_wait_s, self._in_place_wait_s = self._in_place_wait_s, 0.0
        counted_until_s = 0.0
        while self._sending and writer is not None and writer.done(self._sending[0][0]):
            staged = self._sending.popleft()[1]
            # Waiting for the step's own kernels is no delay.
            began_s = max(began_s, staged.device_busy_at_s)
            if staged.device_busy_at_s > counted_until_s:  # several connections wait at the same time
                self._device_wait_s += min(staged.device_wait_s, staged.device_busy_at_s - counted_until_s)
                counted_until_s = staged.device_busy_at_s
            self._stager.release(staged)
        if flushed and writer is not None:
            self._former_node = ""
            traffic = replace(writer.traffic, sending_s=writer.traffic.sending_s - self._device_wait_s)
            self.delay.add_step(now_s, now_s - began_s + in_place_wait_s, traffic)
        return flushed

    def review_memory(self) -> None:
        """Decide again whether the host has room for copies, if that is due. Call between steps."""
        if self.is_open and clock.running_s() >= self._memory_check_due_s:
            # A rank that makes copies already has their buffers.
            self._check_memory(self._mirror_bytes if self._lacks_memory else 0)

    def wake(self) -> None:
        if (writer := self._opening or self._writer) is not None:
            writer.wake()

    def fail(self, failure: str, reason: str) -> None:
        """Give up the connection, and retry later. A move that fails returns to the former mirror, if it can."""
        node = self.node
        former = self._former_node
        self._former_node = ""
        if former not in ("", node) and (failure == "refused" or self._returns_after_timeout):
            was_open = self.is_open
            self._turn_to(former)
            self._postpone_move(node, failure, reason, has_stalled=was_open)
            return
        self.close()
        self.failure, self.reason, self._waits = failure, reason, 0
        self._retry_at_s = clock.running_s() + self._retry_s
        self._retry_s = min(2 * self._retry_s, LAST_RETRY_S)

    def close(self) -> None:
        """Close the connection. The mirror keeps its entries."""
        writer, self._writer, self.is_open = self._writer, None, False
        for _, staged in self._sending:
            staged.abandoned = True
        if writer is not None:
            writer.close()
        self._sending.clear()
        self._in_place.clear()
        self._indexes.clear()
        self.failed_move = None
        self.delay.restart()
        self._stager, self._stored, self._ticket, self._complete_at = Stager(), set(), 0, None

    def stop(self) -> None:
        """Close the connection, and forget its node and any move."""
        self.close()
        self.node = self._former_node = ""
        self.former_lineages = ()

    def _turn_to(self, node: str) -> None:
        self.close()
        # A mirror that keeps missing its deadline is given one node after the other.
        self.delay.change_node(keeps_windows=bool(self.failure) and node != self._own_node)
        self._restart_timeout_count()
        self.obsolete.add(self.node)
        self.node = node
        self.failure = self.reason = ""
        self._returns_after_timeout = False
        self._retry_at_s = 0.0
        self._retry_s = FIRST_RETRY_S

    def _try_move(self, wanted: Assignment, reserve_bytes: int) -> None:
        """Leave a working mirror only once the assigned node has reserved the memory."""
        if self.failed_move is None or self.failed_move.node != wanted.node:
            self._move_retry_s = FIRST_MOVE_RETRY_S
        elif not self.is_open or clock.running_s() < self.failed_move.retry_at_s:
            return
        writer = self._opening = self._client.writer(
            wanted.node, wanted.rank, wanted.generation, reserve_bytes
        )

        def cancelled() -> bool:
            return self.wanted != wanted or self._cancelled()

        is_accepted = writer.wait(0, self._timeout_s, cancelled)
        self._opening = None
        if not is_accepted:
            has_stalled = not writer.failure
            writer.close(f"no acknowledgement within {self._timeout_s:.1f} s")
            if not cancelled():
                self._postpone_move(wanted.node, writer.failure, writer.reason, has_stalled=has_stalled)
            return
        self._former_node = self.node
        self.former_lineages = self.reachable()
        # If the controller insists after a timeout, as in a drain, the bases must be sent in the background.
        has_timed_out = self.failed_move is not None and self.failed_move.failure == "unreachable"
        self._turn_to(wanted.node)
        self._returns_after_timeout = self._former_node == self._own_node and not has_timed_out
        self._writer = writer
        self._mirror_bytes = reserve_bytes

    def _postpone_move(self, node: str, failure: str, reason: str, *, has_stalled: bool) -> None:
        pause_s = FIRST_RETRY_S
        if has_stalled:
            pause_s = self._move_retry_s
            self._move_retry_s *= 2
        known = self.failed_move
        if known is not None and (known.node, known.failure) == (node, failure):
            reason = known.reason  # its figures vary, and each change would be reported
        self.failed_move = FailedMove(node, failure, reason, clock.running_s() + pause_s)

    def _note_timeout(self, writer: MirrorWriter, timeout_s: float) -> None:
        if self.is_open and not writer.failure:
            # The steps between two timeouts do not wait, because the bases are sent in the background.
            steps = max(self.step - self._timed_out_step, 1)
            step_s = (clock.running_s() - self._timed_out_s) / steps
            self.delay.add_timeout(step_s, timeout_s / steps, writer.traffic)
            self._restart_timeout_count()

    def _restart_timeout_count(self) -> None:
        self._timed_out_s = clock.running_s()
        self._timed_out_step = self.step

    def _check_memory(self, needed_bytes: int) -> None:
        """Make host copies from now on only if each rank of this node has room for `needed_bytes`."""
        self._memory_check_due_s = clock.running_s() + MEMORY_CHECK_S
        self._lacks_memory = not self.shares_memory and not has_room_for_copies(needed_bytes)
        if self._lacks_memory:
            self._client.warn(
                "while host memory is short, this rank waits for its mirror instead of sending copies in the "
                "background. Give the job more memory if that slows it down"
            )

    def _add(self, body: Body, key: str | None = None) -> str:
        assert self._writer is not None
        key = key or next(self._keys)
        self._ticket = self._writer.add(key, body, step=self.step)
        self._stored.add(key)
        return key

    def _add_staged(self, staged: Staged, key: str | None = None) -> str:
        key = self._add(staged, key)
        self._sending.append((self._ticket, staged))
        return key

    def _queued_bytes(self, writer: MirrorWriter) -> int:
        return sum(staged.size_bytes for ticket, staged in self._sending if not writer.done(ticket))

    def _await_in_place(self, *, leave: int) -> None:
        """Wait until at most `leave` entries read the caller's tensors. `flush` reports a failure."""
        writer = self._writer
        assert writer is not None
        while len(self._in_place) > leave:
            began_s = clock.running_s()
            timeout_s = self._timeout_s + self._queued_bytes(writer) / MIN_BYTES_PER_S
            ticket, staged = self._in_place.popleft()
            if not writer.wait(ticket, timeout_s):
                self._note_timeout(writer, timeout_s)
                self._in_place.clear()
                writer.close(f"no acknowledgement within {timeout_s:.1f} s")
            self._in_place_wait_s += clock.running_s() - max(began_s, staged.device_busy_at_s)

    def _wait(self, ticket: int, timeout_s: float) -> bool:
        writer = self._writer
        assert writer is not None

        def cancelled() -> bool:
            # A new assignment may mean that the node is lost, unless this rank runs there.
            is_replaced = self.is_redirected and self.node != self._own_node
            return self.wanted is None or is_replaced or self._cancelled()

        before_bytes = writer.sent_bytes
        if writer.wait(ticket, timeout_s, cancelled):
            return True
        if writer.failure:
            self.fail(writer.failure, writer.reason)
        elif not cancelled():
            self._note_timeout(writer, timeout_s)
            reason = f"no acknowledgement within {timeout_s:.1f} s"
            if rate := round((writer.sent_bytes - before_bytes) / timeout_s):
                reason += (
                    f", at {size(rate)}/s; if that recurs, select a faster network with --advertise INTERFACE"
                )
            self.fail("unreachable", reason)
        return False
