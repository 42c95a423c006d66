"""Keep a worker's mirror on the node that the controller assigns, and report its coverage. For both modes."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable
from typing import Any

from keepstep import clock
from keepstep.core.events import MirrorChanged
from keepstep.worker.mirror.mirror import Coverage, ShardMirror
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.process import overhead
from keepstep.worker.session.session import Session

DECISION_WAIT_S = 1.0


class MirrorAssignment:
    """Owns the worker's `ShardMirror`. Call `follow` whenever the worker has started or stopped running a rank.

    Args:
        options: Passed to `ShardMirror`.

    Attributes:
        node: The node that the worker writes to, or "" if it has no mirror.
    """

    def __init__(self, session: Session, shard: Callable[[], Shard], **options: Any) -> None:
        self._session = session
        self._rank = -1
        self._is_required = False
        self._suspending_threads: set[int] = set()
        self.node = ""
        self.mirror = ShardMirror(
            session.mirrors,
            shard,
            CODEC,
            collectives=lambda: session.groups.collectives,
            on_change=self._report,
            own_node=session.identity.node,
            **options,
        )
        session.on_announce = self._on_announce
        session.on_abort.append(self.mirror.wake)
        self.follow()

    def _on_announce(self) -> None:
        if not self._suspending_threads:
            self.follow()

    def suspend(self, rank: int, generation: int) -> None:
        """Stop writing, and ignore announcements until the calling thread calls `resume`. Thread-safe."""
        self._suspending_threads.add(threading.get_ident())
        self.mirror.assign("", rank, generation)  # unlike `close`, this is thread-safe

    def resume(self) -> None:
        """Undo this thread's `suspend`, if any. Writing starts at the next announcement or call of `follow`."""
        self._suspending_threads.discard(threading.get_ident())

    def follow(self) -> None:
        """Apply the latest announcement. Thread-safe.

        Only a worker that runs its rank writes: not a spare, a migration's source after the switch, or a
        replacement that has no state yet.
        """
        session = self._session
        with session.lock:
            generation = session.machine.generation
            rank = session.rank
            if generation is not None and rank is not None and session.live:
                writes = session.worker in generation.ranks and (session.machine.has_state or self.node)
                node = session.directory.mirror_node(rank) if writes else ""
                if node or self.node:
                    self._rank = rank
                    self.node = node
                    self.mirror.assign(node, rank, generation.number)
            session.lock.notify_all()

    @overhead.UNCOUNTED
    def await_decision(self) -> None:
        """Wait briefly for the controller to choose the mirrors, so that no protected step goes uncovered.

        Call once, after describing the state.
        """
        session = self._session
        with session.lock:
            clock.wait_for(
                session.lock,
                lambda: not session.directory.mirrors_pending or session.needs_recovery,
                DECISION_WAIT_S,
            )
        self.follow()

    def require(self) -> None:
        """Ask for a mirror although the rank has replicas. The first call waits briefly for it."""
        session = self._session
        if self._is_required or session.rank is None:
            return
        self._is_required = True
        self._rank = session.rank
        self._report(self.mirror.coverage)
        with session.lock:
            clock.wait_for(session.lock, lambda: self.node or session.needs_recovery, DECISION_WAIT_S)

    def _report(self, coverage: Coverage) -> None:
        session = self._session
        if coverage.failure:
            session.check_device()
        session.link.send(
            MirrorChanged(
                worker=session.worker,
                rank=self._rank,
                required=self._is_required,
                **dataclasses.asdict(coverage),
            )
        )
