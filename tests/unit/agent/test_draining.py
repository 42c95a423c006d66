"""An agent that drains serves its mirrors until they are obsolete, or until its deadline."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepstep.agent.draining import NodeDrainer
from keepstep.core.actions import SweepMirrors
from keepstep.core.state.generations import planned_generation
from keepstep.core.types import Generation
from keepstep.wire.mirrors import MirrorEntry
from tests.unit.agent.peers.cluster import Cluster, run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("generation", "published", "is_freed"), [(1, 7, True), (1, 6, False), (0, 7, False)]
)
def test_drain_waits_for_the_mirror_of_a_moved_rank(
    tmp_path: Path, generation: int, published: int, is_freed: bool
) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(1, 0, 2, mirrors={1: "b"})
        mirrors = nodes["a"].peers.mirrors
        mirrors.refer(nodes["a"].peers.address, lambda _: None)
        store = mirrors.store
        handle = store.open(1, 1, 0)
        store.begin_writing(handle, 1, 0)
        store.commit(handle, store.allocate(handle, MirrorEntry(key="k", size_bytes=1, step=5, meta=b"")), ())
        store.close(handle)
        mirrors.progress = SweepMirrors(node="a", generation=generation, published=published)
        sent, reasons = [], []
        workers = SimpleNamespace(living=list)
        drainer = NodeDrainer(
            workers, nodes["a"].membership, sent.append, reasons.append, mirrors.may_be_needed
        )
        await drainer.run("a", "SIGTERM", 60.0 if is_freed else 0.6)
        assert store.holds(1) != is_freed
        assert drainer.done and len(sent) == 1 and reasons == ["SIGTERM"]

    run(tmp_path, scenario, "a", "b")


@pytest.mark.parametrize(
    ("here", "targets", "has_migrated"),
    [((0, 1), {0: 2, 1: 3}, True), ((0, 1), {0: 2}, False), ((0, 1), {}, False), ((7,), {}, False)],
    ids=["all migrate", "one stops", "all stop", "only a spare"],
)
def test_ranks_that_have_only_exited_are_not_called_migrated(
    here: tuple[int, ...], targets: dict[int, int], has_migrated: bool
) -> None:
    living = [SimpleNamespace(number=number) for number in here]
    newest = SimpleNamespace(generation=Generation(number=0, ranks=(0, 1)))

    def respond() -> None:
        if targets:
            newest.generation = planned_generation(newest.generation, targets)
        living.clear()

    drainer = NodeDrainer(
        SimpleNamespace(living=lambda: living),
        SimpleNamespace(newest=newest),
        send=lambda _: asyncio.get_running_loop().call_soon(respond),
        leave=lambda _: None,
        holds_mirrors=lambda: False,
    )
    asyncio.run(drainer.run("a", "SIGTERM", 60.0))
    assert drainer.done
    assert drainer.has_migrated == has_migrated
