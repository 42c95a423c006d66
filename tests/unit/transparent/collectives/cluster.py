"""Ranks as threads of the test process, with real gloo groups and a real store."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from keepstep.core.timeouts import Workload
from keepstep.core.types import Generation
from keepstep.core.worker.replay_plan import ReplayPlan
from keepstep.transparent.collectives import Collectives, channels
from keepstep.transparent.collectives.groups import LoggedGroup
from keepstep.worker.groups.gloo import GlooFabric
from keepstep.worker.groups.status import GroupStatus
from tests.unit.worker.store_server import StoreServer

DEADLINE_S = 30.0


class Rank:
    """One worker. `world` is its default group, and `diverged` lists what `on_diverged` was called with."""

    def __init__(self, server: StoreServer, rank: int, shards: Sequence[str]) -> None:
        self.rank = rank
        self.session: Any = SimpleNamespace(
            worker=rank,
            world_size=len(shards),
            lock=threading.Condition(threading.RLock()),
            groups=GroupStatus(len(shards)),
            segment=SimpleNamespace(workload=Workload(), collectives=0),
            link=SimpleNamespace(welcome=SimpleNamespace(timeouts={}), send=lambda message: None),
            directory=SimpleNamespace(dial_store=lambda _: server.dial),
            store=None,
            fabric=None,
            local_barrier=None,
            released=False,
            is_changing_generation=False,
            device_type="cpu",
            retired_stores=[],
            log=print,
            log_exception=traceback.print_exc,
            check_device=lambda: None,
            subscribe=lambda kind, handler: None,
            checks=SimpleNamespace(failed=lambda *report: None),
            machine=SimpleNamespace(step_count=0),
        )
        self.collectives = Collectives(self.session, lambda: dict(enumerate(shards)))
        self.diverged: list[str] = []
        self.collectives.issuer.on_diverged = self.diverged.append
        self.world: LoggedGroup

    def new_group(self, ranks: Sequence[int]) -> LoggedGroup:
        options = SimpleNamespace(
            global_ranks_in_group=list(ranks),
            group_rank=ranks.index(self.rank),
            group_id="group",
            store=dist.HashStore(),
            timeout=timedelta(minutes=30),
        )
        return self.collectives.groups.create_group(options, None)

    def commit(self, *, final: bool = False) -> bool:
        """Pass a commit point, and return whether that was possible."""
        if not self.collectives.wait_idle() or self.collectives.barrier(0, final=final) is None:
            return False
        self.collectives.commit()
        return True


class Cluster:
    """A job that has passed its first commit point. Ranks with equal `shards` are replicas."""

    def __init__(self, folder: Path, shards: Sequence[str]) -> None:
        self._server = StoreServer(folder)
        self._shards = shards
        self._threads = ThreadPoolExecutor(32, thread_name_prefix="keepstep-test")
        self._number = -1
        self._retired: set[Rank] = set()
        self.ranks = [Rank(self._server, rank, shards) for rank in range(len(shards))]
        self._connect()
        self.each(self._create_world)
        self.commit()

    def start(self, work: Callable[..., Any], *arguments: Any) -> Future[Any]:
        return self._threads.submit(work, *arguments)

    def each(self, work: Callable[[Rank], Any], ranks: Sequence[int] | None = None) -> list[Any]:
        """Run `work` on the ranks at the same time, and return its results."""
        chosen = self.ranks if ranks is None else [self.ranks[rank] for rank in ranks]
        return [future.result(DEADLINE_S) for future in [self.start(work, rank) for rank in chosen]]

    def commit(self) -> None:
        assert all(self.each(Rank.commit))
        self._states = [rank.collectives.groups.state() for rank in self.ranks]

    def replace(self, *lost: int, setup: Callable[[Rank], Any] = lambda rank: None) -> ReplayPlan:
        """Replace ranks by workers that have run `setup` alone, and start the replay if no rank must restart."""
        self._disconnect()
        for number in lost:
            rank = self.ranks[number] = Rank(self._server, number, self._shards)
            rank.session.groups.set_state(warming_up=True)
            self._create_world(rank)
            setup(rank)
            rank.collectives.groups.load_state(self._states[number])
            rank.collectives.issuer.go_live()
        generation = self._connect()
        plans = self.each(
            lambda one: one.collectives.reconnector.agree(generation, 1, keeps=one.rank not in lost)
        )
        plan = ReplayPlan(dict(item for own in plans for item in own.channels.items()), plans[0].restart)
        for rank, own in zip(self.ranks, plans, strict=True):
            names = [name for name in plan.channels if rank.rank in channels.members(name)]
            assert own == ReplayPlan({name: plan.channels[name] for name in names}, plan.restart)
            if not plan.restart:
                rank.collectives.reconnector.start_replay(own)
        return plan

    def _create_world(self, rank: Rank) -> None:
        rank.world = rank.new_group(range(len(self.ranks)))

    def _connect(self) -> Generation:
        self._number += 1
        generation = Generation(
            number=self._number, ranks=tuple(range(len(self.ranks))), fresh=self._number == 0
        )
        for rank in self.ranks:
            rank.session.store = self._server.client(f"g{self._number}/")
            rank.session.fabric = GlooFabric("127.0.0.1")
        self.each(lambda rank: rank.collectives.reconnector.connect(generation))
        for rank in self.ranks:
            rank.session.groups.set_state(aborted=False)
        return generation

    def _disconnect(self) -> None:
        for rank in self.ranks:
            rank.session.groups.set_state(aborted=True)
            rank.session.fabric.is_replaced = True
        for rank in self.ranks:
            rank.collectives.reconnector.disconnect()
            rank.session.store.close()
        self._retired.update(self.ranks)

    def close(self) -> None:
        self._disconnect()
        for rank in self._retired:
            rank.session.released = True
            rank.collectives.reconnector.close()
        self._threads.shutdown()
        self._server.close()
