"""Promote a spare: it warms up alone, is assigned a rank and joins the generation.

A warm spare waits in init() and is then built as its assigned rank. A hot spare (init(symmetric=True)) is
built and warmed up as some rank in advance, and converted in place.
"""

from __future__ import annotations

import functools
import hashlib
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from keepstep import clock
from keepstep.core.events import WorkerIdle
from keepstep.core.worker.events import CopyStarted
from keepstep.errors import UsageError
from keepstep.model_aware import sandboxing
from keepstep.model_aware.collectives.replay_log import ReplayLog
from keepstep.model_aware.loaders.samplers import set_sampler_rank
from keepstep.model_aware.parallel import resets
from keepstep.model_aware.parallel.rerank import Reranker
from keepstep.wire.memory.shared_memory import Phase
from keepstep.wire.messages import WHOLE, ReplayLogStored
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process import priority
from keepstep.worker.process.timers.table import script_timers
from keepstep.worker.session.rank_environment import exit_if_child_read_rank, set_rank_environment
from keepstep.worker.session.startup.spare_check import device_of, held_bytes
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.tensors import zero
from keepstep.worker.tensors.tensors import storage_key
from keepstep.worker.tensors.wrappers import with_wrappers

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession

FIRST_POLL_S, LAST_POLL_S = 0.1, 2.0  # each poll queries other agents


@script_timers.held()
def fetch_replay_log(session: ModelAwareSession, rank: int, *, whole: bool = False) -> ReplayLog:
    """Fetch the replay log of `rank`, waiting until its setup is over, or with `whole` its first steps too."""
    limit_s = timeout_s(session, "setup")
    deadline_s, pause_s = clock.running_s() + limit_s, FIRST_POLL_S
    while True:
        # "journal" is the wire name of the replay log.
        answer = session.link.fetch("journal", rank, lineage=WHOLE if whole else "")
        if answer.data is not None and ((replay_log := ReplayLog.from_bytes(answer.data)).whole or not whole):
            replay_log.fetch_whole = functools.partial(fetch_replay_log, session, rank, whole=True)
            sandboxing.learn_setup(replay_log.files)
            return replay_log
        if clock.running_s() > deadline_s:
            session.terminate(f"rank {rank} has not finished its setup in {limit_s:.0f} s")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, LAST_POLL_S)


def send_replay_log(session: ModelAwareSession, *, whole: bool = False, files: bytes = b"") -> None:
    """Send this rank's replay log to the agent: after setup, and again with `whole` after the first steps."""
    replay_log = session.groups.replay_log
    if replay_log is None:
        return  # a replacement: the original worker has already sent the log
    if session.warming_up or session.rank is None:
        replay_log.setup_over = True
        return
    if not replay_log.setup_over:
        replay_log.files = files
        state = {storage_key(tensor) for tensor in session.protected.whole_tensors().values()}
        for text in replay_log.end_setup(state):
            session.log(text)
    replay_log.whole, replay_log.groups = whole, [group.key for group in session.groups]
    replay_log.parameters = _names_of_parameters(session)
    data = replay_log.to_bytes()
    session.link.send(ReplayLogStored(worker=session.worker, rank=session.rank, data=data, whole=whole))
    if whole:
        session.groups.replay_log = None


def _names_of_parameters(session: ModelAwareSession) -> str:
    """Return a digest of the parameter names. It differs between pipeline stages."""
    return hashlib.blake2b(
        "\n".join(sorted(session.protected.parameters())).encode(), digest_size=16
    ).hexdigest()


class Promotion:
    """Turns a warmed-up spare into a rank."""

    def __init__(
        self,
        session: ModelAwareSession,
        warmup_rank: int,
        on_rank_change: Callable[[int, int], None] | None,
        *,
        symmetric: bool,
    ):
        self.symmetric = symmetric
        self._session = session
        self._warmup_rank = warmup_rank
        self._on_rank_change = on_rank_change

    def become_rank(self) -> bool:
        """Wait as a hot spare until a generation includes this worker, then join it and return True.

        Returns False if the worker is a migration target. It has then been converted to the rank, and must
        first follow the source.
        """
        session = self._session
        modules = with_wrappers(session.protected.modules.values())
        resets.reset(modules)
        # A reranker scans the heap. At the switch of a migration, all ranks would wait for that.
        reranker = functools.cache(lambda: Reranker(list(session.groups), modules))
        if session.announced is None and session.prepare is None:
            reranker()
            exit_if_child_read_rank(session)
            session.segment.enter(Phase.PARKED)
            held = held_bytes(device_of(session))
            session.link.send(WorkerIdle(worker=session.worker, readiness="hot", held_bytes=held))
        generation = session.await_rank(symmetric=False)
        if generation is None:
            priority.deprioritize()
            assert session.prepare is not None
            if session.prepare.rank != self._warmup_rank:
                self._change_rank(reranker(), session.prepare.rank)
            return False
        priority.restore_priority()
        rank = generation.rank_of(session.worker)
        assert rank is not None
        if rank != self._warmup_rank:
            self._change_rank(reranker(), rank)
            session.dispatch(CopyStarted())  # any pre-copied state belongs to another rank
        set_rank_environment(rank)
        session.learn_shard()
        session.groups.replay_log = None
        session.groups.set_state(warming_up=False, place=ScriptPlace.OUTSIDE, aborted=True)
        session.warming_up = False
        session.join()
        return True

    def _change_rank(self, reranker: Reranker, rank: int) -> None:
        old = self._warmup_rank
        try:
            reranker.check(old, rank)
            reranker.apply(old, rank)
            hooked = self._on_rank_change is not None
            set_sampler_rank(reranker.samplers, old, rank, self._session.world_size, hooked=hooked)
        except UsageError as error:
            self._session.terminate(
                f"this spare was built as rank {old} and cannot become rank {rank}: {error}"
            )
        own = [group.key for group in self._session.groups]
        expected = fetch_replay_log(self._session, rank)
        if own != expected.groups:
            self._session.terminate(
                f"this spare was built as rank {old} with the groups {own}, but rank {rank} has "
                f"{expected.groups}: init(symmetric=True) needs the same groups on every rank"
            )
        if _names_of_parameters(self._session) != expected.parameters:
            self._session.terminate(
                f"this spare was built as rank {old}, whose parameters differ from those of rank "
                f"{rank}: init(symmetric=True) needs the same model on every rank, not the stages of a "
                "pipeline"
            )
        for optimizer in self._session.protected.partitioned:
            zero.adopt_rank(optimizer)
        set_rank_environment(rank, provisional=True)
        if self._on_rank_change is not None:
            self._on_rank_change(old, rank)
        self._warmup_rank = rank
