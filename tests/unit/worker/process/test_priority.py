"""CPU scheduling: SCHED_BATCH for gloo's threads, and a reversible lower priority for migration targets."""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import os
import subprocess
import threading
from multiprocessing.connection import Connection

import pytest
import torch.distributed as dist

from keepstep.worker.groups.gloo import GlooFabric
from keepstep.worker.process import priority
from tests.support.waiting import wait_until


def test_only_gloo_threads_use_sched_batch() -> None:
    before, own = set(os.listdir("/proc/self/task")), os.sched_getscheduler(0)
    group = GlooFabric("127.0.0.1").connect(dist.HashStore(), 0, 1, 5.0)
    new = set(os.listdir("/proc/self/task")) - before
    assert {os.sched_getscheduler(int(thread)) for thread in new} == {os.SCHED_BATCH}
    assert os.sched_getscheduler(0) == own
    group.barrier().wait()


NOBODY = 65534
PR_SET_DUMPABLE = 4


def share(task: int) -> tuple[int, int]:
    """Return a thread's nice value and the number of cores it may use."""
    return os.getpriority(os.PRIO_PROCESS, task), len(os.sched_getaffinity(task))


def session_weight(wanted: int) -> int:
    """Return the session's nice value once it equals `wanted` or on timeout. Without autogroup, return
    `wanted`.
    """
    if not priority.AUTOGROUP.exists():
        return wanted

    def weight() -> int:
        return int(priority.AUTOGROUP.read_text().split()[-1])

    with contextlib.suppress(AssertionError):  # the parent process compares the result
        wait_until(lambda: weight() == wanted, 5)
    return weight()


def measure(pipe: Connection, user: int | None) -> None:
    """In a new session, measure this thread, an existing thread, and a thread and a process started later."""
    os.setsid()
    if user is not None:
        os.setgroups([])
        os.setuid(user)
        ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)  # as after exec, so that it owns /proc/self
    ends, tasks = threading.Event(), []

    def start_thread() -> None:
        there = threading.Event()

        def live() -> None:
            tasks.append(threading.get_native_id())
            there.set()
            ends.wait()

        threading.Thread(target=live, daemon=True).start()
        there.wait()

    tasks.append(threading.get_native_id())
    start_thread()
    before = [share(task) for task in tasks]
    priority.deprioritize()
    start_thread()
    with subprocess.Popen(["sleep", "60"]) as child:
        tasks.append(child.pid)
        lowered = [share(task) for task in tasks]
        weights = [session_weight(priority.NICE_INCREMENT)]
        priority.restore_priority()
        after = [share(task) for task in tasks]
        weights.append(session_weight(0))
        child.kill()
    pipe.send((before[0], lowered, after, weights))
    ends.set()


@pytest.mark.parametrize("user", [None, NOBODY], ids=["current user", "unprivileged user"])
def test_priority_is_lowered_and_restored_for_all_threads_and_children(user: int | None) -> None:
    if user is not None and os.getuid() != 0:
        pytest.skip("only root can change the user")
    context = multiprocessing.get_context("fork")
    here, there = context.Pipe()
    process = context.Process(target=measure, args=(there, user))
    process.start()
    assert here.poll(20), "the child sent no result"
    before, lowered, after, weights = here.recv()
    process.join(20)
    assert len(set(lowered)) == 1, "old and new threads and child processes are all lowered"
    nice, cores = lowered[0]
    assert nice == before[0] + priority.NICE_INCREMENT or cores == 1
    assert set(after) == {before}
    assert weights == [priority.NICE_INCREMENT, 0]
