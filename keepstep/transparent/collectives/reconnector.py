"""`Reconnector`: the connections of the process groups across generations, and the start of a replay."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Sequence, Set

from keepstep import clock
from keepstep.core.types import Generation
from keepstep.core.worker.replay_plan import ChannelState, LogState, ReplayPlan, must_restart
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.async_saves.saves import AsyncSaves
from keepstep.transparent.collectives.connections.agreement import Agreement, agree
from keepstep.transparent.collectives.connections.dispatcher import Dispatcher
from keepstep.transparent.collectives.connections.link import GenerationGroups
from keepstep.transparent.collectives.issuer import Issuer
from keepstep.transparent.collectives.watcher import JOIN_S, WaitWatcher
from keepstep.wire.memory.flight_recorder import GroupRecorder
from keepstep.worker.groups.gloo import wait_until_idle
from keepstep.worker.groups.nccl import NcclFabric, poll_interval_s
from keepstep.worker.session.session import Session

_NO_REPLAY = ReplayPlan({})


class Reconnector:
    """Owns each generation's connections, and gives the issuer its dispatcher.

    The recovery thread calls `disconnect`, `connect`, `agree` and `start_replay`, in this order. The training thread
    connects a fresh generation, and calls the methods from `end_replay` on. The session's lock precedes the log's.

    Attributes:
        link: The current connections, which any thread may read. `disconnect` clears it under both locks.
    """

    def __init__(self, session: Session, issuer: Issuer, watcher: WaitWatcher, saves: AsyncSaves) -> None:
        self._session = session
        self._issuer = issuer
        self._log = issuer.log
        self._watcher = watcher
        self._saves = saves
        self.link: GenerationGroups | None = None
        self._closed_links: list[GenerationGroups] = []
        self._recorders: dict[str, GroupRecorder | None] = {}
        self._agreement = Agreement(_NO_REPLAY)
        self._batched: set[str] = set()

    def disconnect(self) -> None:
        """Freeze the log and abort gloo's operations. Safe to call at any time.

        NCCL's are left to `abort_old_communicators`.
        """
        session = self._session
        if (
            self._saves.any_running
            and (generation := session.machine.generation)
            and session.worker in generation.donors
        ):
            session.terminate(
                "its rank has migrated, and the target will write its files of dcp.async_save()"
            )
        with session.lock:
            session.groups.set_state(aborted=True)
            with self._log.lock:
                link, self.link = self.link, None
                dispatcher, self._issuer.dispatcher = self._issuer.dispatcher, None
            if link is not None:
                link.close()
        if session.fabric is not None:
            session.fabric.abort()
        if dispatcher is not None:
            dispatcher.stop()
        if link is not None:
            self._batched |= link.batched_groups()
            self._closed_links.append(link)
            if (
                self._log.is_replayable
                and isinstance(link.fabric, NcclFabric)
                and not link.fabric.wait_for_launches()
            ):
                session.log("an NCCL launch is blocked, which PyTorch cannot interrupt")
                with self._log.lock:
                    self._log.is_replayable = False  # the rank restarts, as after a direct collective

    def save_results(self) -> None:
        """Complete the frozen log with the results that are on the GPU. Call after `disconnect`."""
        self._log.save_buckets()

    @property
    def has_bypassed_log(self) -> bool:
        """Whether a collective of this segment may have run on the script's own tensors."""
        with self._log.lock:
            return not self._log.is_replayable or bool(self._log.problems)

    def nccl_generations(self, *, only_used: bool = False) -> list[Generation]:
        """Return the generations whose NCCL groups still exist, or only those in which collectives could start."""
        return [
            link.generation
            for link in (*self._closed_links, self.link)
            if link is not None and isinstance(link.fabric, NcclFabric)
            if link.has_dispatched or not only_used
        ]

    def abort_old_communicators(self, *, with_current: bool = False) -> None:
        """Call once all members have frozen their logs, and those that have to restart have exited or are held.

        An aborted kernel passes garbage to its peers. A log would keep that as a valid result, and after a direct
        collective the script would compute with it. `with_current` requires that the session has aborted its fabric.
        """
        current = [self.link] if with_current and self.link is not None else []
        for link in (*self._closed_links, *current):
            link.finish_abort()

    def connect(self, generation: Generation) -> None:
        """Connect the world group, after `rendezvous`. Raises on a failure or an abort.

        The caller clears `session.groups.aborted` afterwards. In a fresh generation, collectives then run
        without `agree` and `start_replay`.
        """
        link = self.link = GenerationGroups(self._session, generation, self._log.lock, self._recorders)
        self._watcher.attach(link)
        if (world := self._issuer.table.world) is not None:
            link.connect_world(world)
        else:
            with self._log.lock:
                self._issuer.dispatcher = Dispatcher(link, self._log, _NO_REPLAY)

    def must_restart(self, replaced: Set[int]) -> bool:
        """Return whether the frozen log cannot serve new workers of these ranks. Its problems are left to `agree`."""
        log, session = self._log, self._session
        assert session.rank is not None
        with log.lock:
            if log.problems:
                return False
            states = {
                name: ChannelState(one.completed, one.retained_from) for name, one in log.channels.items()
            }
            own = LogState(session.worker, session.rank, states, log.is_replayable)
        return must_restart(own, {name: channels.members(name) for name in states}, replaced)

    @property
    def peer_journals(self) -> Sequence[bytes]:
        """The file journals that other ranks have given this replacement in the last `agree`."""
        return self._agreement.peer_journals

    def agree(
        self, generation: Generation, target_step: int, *, keeps: bool, journal: bytes = b""
    ) -> ReplayPlan:
        """Exchange the states of all logs. Only ranks call this, not donors. Store errors propagate.

        A replacement passes `keeps=False`, as does a rank that has rolled and called `commit`. If some log
        cannot be replayed at all, the plan restarts every rank.
        """
        link = self.link
        assert link is not None
        assert link.generation.number == generation.number
        is_replacement = self._issuer.is_replacement or self._session.groups.warming_up
        self._agreement = agree(
            link,
            self._log,
            keeps=keeps,
            is_replacement=is_replacement,
            batched=self._batched,
            journal=journal,
        )
        self._batched |= self._agreement.batched
        return self._agreement.plan

    def start_replay(self, plan: ReplayPlan) -> None:
        """Start replaying in the background, and let pending collectives continue. Does not block."""
        link, log, table = self.link, self._log, self._issuer.table
        assert link is not None
        with log.lock:
            self._issuer.agreement = self._agreement
            self._issuer.recoveries += 1
            mismatch = next(filter(None, map(self._agreement.mismatch_reason, log.entries())), None)
            if not mismatch:
                specs = [spec for spec in table.specs.values() if spec is not table.world]
                eager = table.eager_groups(self._batched)
                self._issuer.dispatcher = Dispatcher(link, log, plan, eager)
                log.lock.notify_all()
        if mismatch:
            self._issuer.on_diverged(mismatch)
            return
        for spec in specs:
            link.connect_in_background(spec)
        self._saves.resume()

    def end_replay(self, dispatcher: Dispatcher) -> None:
        """Drop the plan after a commit barrier, unless another recovery has begun. Hold the log's lock."""
        if dispatcher is self._issuer.dispatcher:
            dispatcher.plan = _NO_REPLAY
            self._issuer.agreement = None

    def release_closed_links(self) -> None:
        """Free the connections of earlier generations, at a commit point that follows their replay."""
        while self._closed_links:
            self._closed_links.pop().release()

    def wait_for_direct(self, limit_s: float = math.inf) -> bool:
        """Return whether all direct collectives have completed. After a failure, the recovery ends the wait."""
        began_s = clock.running_s()
        while self._issuer.direct.poll(self.link):
            if self._watcher.gives_up() or clock.running_s() > began_s + limit_s:
                return False
            time.sleep(poll_interval_s(began_s))
        return True

    def close(self) -> None:
        """Stop the background threads, which must not wake up while the interpreter exits."""
        with self._watcher.stopping():
            self._saves.close()
            if self._issuer.dispatcher is not None:
                self._issuer.dispatcher.stop()
            if self.link is not None:
                self.link.before_exit()

    def before_exit(self, pid: int) -> None:
        """Close at the exit of process `pid`, or end it at once if a collective would block the exit."""
        if os.getpid() != pid:
            return
        if (
            (self._log.pending or not self.wait_for_direct(JOIN_S))
            and isinstance(self._session.fabric, NcclFabric)
            and not self._watcher.is_past_recovery()
        ):
            self._session.terminate("the script has failed during a collective", status=1)  # without an abort
        if self._issuer.direct.any_running and self._session.groups.aborted:
            # The exit would wait for an abort, which the watcher never allows now.
            self._session.terminate("the script has ended during a failed collective", status=EXIT_PEER_LOST)
        self.close()
        wait_until_idle()
