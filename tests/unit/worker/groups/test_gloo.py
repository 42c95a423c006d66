"""Aborting a fabric unblocks every waiter, including those that gloo would leave blocked."""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import multiprocessing
import os
import queue
import random
import resource
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

from keepstep.model_aware.collectives.process_group import ElasticGroup
from keepstep.model_aware.collectives.registry import GroupRegistry
from keepstep.worker.groups import gloo, gloo_check
from keepstep.worker.groups.gloo import GlooFabric
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.errors.error_classifier import shorten_error
from tests.prefork.commands import WITH_TORCH
from tests.unit.worker.groups.slow_broadcast import tensor_of

pytestmark = pytest.mark.slow

RANKS, ROUNDS, FREE_S = 3, 30, 20.0
BROADCAST_SCRIPT = Path(__file__).with_name("slow_broadcast.py")


def elastic(fabric: GlooFabric, store: dist.Store, rank: int, size: int) -> ElasticGroup:
    """Return a connected elastic group inside a step, without a session."""
    registry = GroupRegistry(size)
    group = ElasticGroup(registry, "default", list(range(size)), rank, size)
    registry.members.append(group)
    registry.follow(fabric)
    group.connected(fabric.connect(store, rank, size, 60.0), 0)
    registry.set_state(place=ScriptPlace.STEP)
    return group


def connected(round_number: int, size: int = RANKS) -> list[ElasticGroup]:
    fabrics = [GlooFabric("127.0.0.1") for _ in range(size)]
    for fabric in fabrics:
        for other in fabrics:
            if other is not fabric:
                fabric.add_peers(other.endpoints)
    store = dist.PrefixStore(f"{round_number}", dist.HashStore())
    groups: dict[int, ElasticGroup] = {}

    def connect(rank: int) -> None:
        groups[rank] = elastic(fabrics[rank], store, rank, size)

    threads = [threading.Thread(target=connect, args=(rank,)) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return [groups[rank] for rank in range(size)]


def train(group: ElasticGroup, rank: int) -> None:
    """Run collectives of several sizes until one fails."""
    tensors = [torch.full((size,), float(rank)) for size in (1, 3000, 100_000)]
    with contextlib.suppress(ConnectionError):  # failures are raised in background threads
        while True:
            for tensor in tensors:
                group.broadcast(tensor, 0).wait()
                group.allreduce([tensor]).wait()


def test_abort_unblocks_all_ranks_in_a_collective(monkeypatch: pytest.MonkeyPatch) -> None:
    # All ranks share this process, so each mistakes the others' held sockets for gloo's and waits the full
    # hold time.
    monkeypatch.setattr(gloo, "HOLD_S", 0.3)
    rng = random.Random(5)
    for number in range(ROUNDS):
        groups = connected(number)
        running = [
            threading.Thread(target=train, args=(group, rank), daemon=True)
            for rank, group in enumerate(groups)
        ]
        for thread in running:
            thread.start()
        time.sleep(rng.uniform(0.0, 0.01))
        cutting = [threading.Thread(target=group.registry.fabric.abort) for group in groups]  # type: ignore[union-attr]
        for thread in cutting:
            thread.start()
        for thread in running:
            thread.join(FREE_S)
        assert not any(thread.is_alive() for thread in running), f"round {number}: a rank is still blocked"
        for thread in cutting:
            thread.join()
        for group in groups:
            group.registry.drain()
            group.registry.detach()


def test_gloo_behaves_as_assumed(monkeypatch: pytest.MonkeyPatch) -> None:
    gloo_check.check_gloo()
    monkeypatch.setattr(gloo_check, "LIMIT_S", 0.1)
    monkeypatch.setattr(gloo_check, "set_backend_timeout", lambda *_: None)  # as in PyTorch 2.8
    with pytest.raises(RuntimeError, match="keeps the timeout"):
        gloo_check.check_gloo()


def test_slow_receive_does_not_time_out() -> None:
    """A timeout in gloo's own wait would close the whole group."""
    receiver, sender = connected(0, 2)
    received, late = torch.zeros(1), threading.Timer(0.2, lambda: sender.send([torch.ones(1)], 0, 5).wait())
    work = receiver.recv([received], 1, 5)
    late.start()
    work.wait()
    late.join()
    assert float(received) == 1.0
    assert not receiver.registry.aborted
    for group in (receiver, sender):
        assert group.registry.fabric is not None
        group.registry.fabric.abort()


@contextlib.contextmanager
def mid_message(
    folder: Path, sender: int, report: Callable[[str], None] = lambda reason: None
) -> Iterator[tuple[ElasticGroup, Any]]:
    """A broadcast between two ranks, one of which is killed in the middle of the message."""
    command = [sys.executable, str(BROADCAST_SCRIPT), str(folder), str(sender)]
    with subprocess.Popen(command, env={**os.environ, **WITH_TORCH}) as peer:
        try:
            fabric, store = GlooFabric("127.0.0.1"), dist.FileStore(str(folder / "store"), 2)
            fabric.add_peers([("127.0.0.1", int(store.get("port")))])
            group = elastic(fabric, store, 0, 2)
            group.registry.on_failure = report
            fabric.watch()
            tensor, received = tensor_of(folder, 0), tensor_of(folder, 1 - sender)
            if sender == 0:
                tensor.fill_(1.0)
            work: Any = group.broadcast(tensor, sender)
            while received[1000] == 0.0:
                pass
        finally:
            peer.kill()
    assert received[-1] == 0.0, "invalid test: the message was already complete"
    yield group, work


@pytest.mark.usefixtures("prefork")
@pytest.mark.parametrize("waits_in", ["Python", "C++"])
@pytest.mark.parametrize("sender", [0, 1])
def test_peer_killed_mid_message_leaves_no_waiter_blocked(tmp_path: Path, sender: int, waits_in: str) -> None:
    """gloo notifies neither the receiver nor the sender of a partial message."""
    with mid_message(tmp_path, sender) as (group, work):
        inner, fabric = work._operation.work, group.registry.fabric
        assert fabric is not None
        fabric.abort()
        freed = threading.Thread(target=wait_and_detach, args=(group, work, waits_in), daemon=True)
        freed.start()
        freed.join(FREE_S)
        assert not freed.is_alive(), "the waiter is still blocked"
        assert group.registry.aborted
        assert not inner.is_completed(), "gloo completed the operation, so no waiter had to be released"


@pytest.mark.usefixtures("prefork")
@pytest.mark.parametrize("sender", [0, 1])
def test_peer_killed_mid_message_is_detected_by_hangup(tmp_path: Path, sender: int) -> None:
    """If the peer's whole node died, a survivor's failure report is the first sign of it."""
    failures: queue.Queue[str] = queue.Queue()
    with mid_message(tmp_path, sender, failures.put) as (group, work):
        assert failures.get(timeout=5.0) == "lost the connection to a rank at 127.0.0.1"
        assert group.registry.aborted and not work._operation.work.is_completed()
        group.registry.fabric.abort()
        group.registry.drain()


def test_peer_exit_outside_a_step_is_not_a_failure() -> None:
    registry = GroupRegistry(2)
    fabric = GlooFabric("127.0.0.1")
    registry.follow(fabric)
    for place, is_settled in (
        (ScriptPlace.OUTSIDE, False),
        (ScriptPlace.AFTER_BARRIER, False),
        (ScriptPlace.CLOSING, True),
    ):
        registry.set_state(place=place)
        assert fabric.on_hangup("10.0.0.2") is is_settled
        assert not registry.aborted
    registry.set_state(place=ScriptPlace.STEP)
    assert fabric.on_hangup("10.0.0.2") and registry.aborted


def test_forked_child_does_not_free_inherited_groups() -> None:
    """A DataLoader worker also runs the garbage collector, but has none of the groups' threads."""
    gc.disable()  # the garbage must still exist at the fork
    try:
        lost = weakref.ref(connected(0)[0])
        assert lost() is not None  # kept by a reference cycle with its registry
        child = os.fork()
        if child == 0:
            faulthandler.disable()
            gc.collect()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    finally:
        gc.enable()


def test_forked_process_does_not_free_a_group_that_is_kept_until_the_exit() -> None:
    """From Python 3.13 on, a child of `multiprocessing` clears the exit hooks, and with them their arguments."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    gloo.keep_until_exit(dist.group.WORLD)
    dist.destroy_process_group()
    child = multiprocessing.get_context("fork").Process()
    child.start()
    try:
        child.join(20)
        assert child.exitcode == 0
    finally:
        child.kill()


def wait_and_detach(group: ElasticGroup, work: Any, waits_in: str) -> None:
    if waits_in == "C++":
        work.get_future().wait()  # as DDP's reducer does
    with contextlib.suppress(ConnectionError):
        work.wait()
    group.registry.drain()
    group.registry.detach()  # the inner group's destructor would wait as well


def test_failure_reason_omits_gloo_source_location_and_advice() -> None:
    text = (
        "commit barrier: [/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:537] Read error [127.0.0.1]:5: Connection reset "
        "by peer. This is typically caused by a remote worker hanging or bugs in the application. GLHF!"
    )
    assert shorten_error(text) == "commit barrier: Read error [127.0.0.1]:5: Connection reset by peer"
    assert shorten_error("[1] is no reason") == "[1] is no reason"


def test_connecting_raises_a_limit_of_open_files_that_is_nearly_reached() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    low = max(map(int, os.listdir("/proc/self/fd"))) + 20
    needed = [os.open(os.devnull, os.O_RDONLY) for _ in range(low)]
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (low := max(needed) + 20, limits[1]))
        GlooFabric("127.0.0.1").connect(dist.HashStore(), 0, 1, 10.0)
        assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > low
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        for descriptor in needed:
            os.close(descriptor)
