"""Drills and starting spares yield the CPU while the ranks compute, and only then."""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import multiprocessing
import os
import subprocess
import tempfile
import time
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from keepstep.agent.watchdog import sampler
from keepstep.agent.workers.priorities import LOWEST_FOR_S, BackgroundPriorities
from keepstep.wire.memory import background
from keepstep.wire.memory.background import DRILL, LOWEST, NORMAL, REDUCED, SPARE
from keepstep.wire.memory.shared_memory import Phase
from tests.support.waiting import wait_until

NOBODY = 65534
PR_SET_DUMPABLE = 4


@contextlib.contextmanager
def session_with_child():
    command = ["sh", "-c", "cat; true"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as leader:
        [child] = wait_until(psutil.Process(leader.pid).children, 30)
        yield leader.pid, child.pid


class Node:
    """Its rank is this process. Its clock makes that look busy or idle, however loaded the machine is."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.now_s, self.priorities = folder, 0.0, BackgroundPriorities()

    def update(self, *, busy: bool, needed=()) -> None:
        for _ in range(4):
            until_s = time.process_time() + 0.01 * busy
            while time.process_time() < until_s:
                pass
            self.now_s += 0.001 if busy else 0.1
            self.priorities.update(self.folder, [os.getpid()], needed, self.now_s)

    def expect(self, pid: int, session: int, thread: int, **conditions) -> None:
        autogroup = Path(f"/proc/{pid}/autogroup")

        def settled() -> bool:  # the kernel limits the rate of changes
            self.update(**conditions)
            return not autogroup.exists() or int(autogroup.read_text().split()[-1]) == session

        wait_until(settled, 30, f"level {session}", poll_s=0.11)
        assert os.getpriority(os.PRIO_PROCESS, pid) == min(os.nice(0) + thread, 19)


def drill_yields(node: Node, pid: int, child: int, reversible: bool) -> None:
    lowest, restored = (LOWEST, NORMAL) if reversible else (REDUCED, REDUCED)
    background.mark(node.folder, DRILL, pid)
    node.expect(child, NORMAL, NORMAL, busy=False)
    node.expect(child, LOWEST, lowest, busy=True)
    with background.unmarked(node.folder, pid):
        node.expect(child, NORMAL, restored, busy=True)
    node.expect(child, LOWEST, lowest, busy=True)
    node.now_s += LOWEST_FOR_S
    node.expect(child, REDUCED, REDUCED, busy=True)
    node.priorities = BackgroundPriorities()  # the agent restarts
    node.expect(child, NORMAL, restored, busy=False)


def spare_gets_its_priority_back(node: Node, pid: int, child: int, reversible: bool) -> None:
    spare = background.mark(node.folder, SPARE, pid)
    node.expect(child, NORMAL, NORMAL, busy=True, needed=[pid])
    node.expect(child, REDUCED, REDUCED if reversible else NORMAL, busy=True)
    spare.unmark()
    node.expect(child, NORMAL, NORMAL, busy=True)


def run_as(user: int | None, scenario) -> None:
    if user is not None:
        os.setgroups([])
        os.setuid(user)
        ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder, session_with_child() as (pid, child):
        scenario(Node(Path(folder)), pid, child, background.can_raise_priority())


@pytest.mark.parametrize("scenario", [drill_yields, spare_gets_its_priority_back])
@pytest.mark.parametrize("user", [None, NOBODY], ids=["current user", "unprivileged user"])
def test_priority_follows_the_ranks(user: int | None, scenario) -> None:
    if user is not None and os.getuid() != 0:
        pytest.skip("only root can change the user")
    process = multiprocessing.get_context("fork").Process(target=run_as, args=(user, scenario), daemon=True)
    process.start()
    process.join(100)
    assert process.exitcode == 0


@pytest.mark.parametrize(("phase", "needed"), [(Phase.SETUP, [11, 12]), (Phase.PARKED, [])])
def test_spares_keep_their_priority_until_one_is_idle(monkeypatch, phase: Phase, needed: list[int]) -> None:
    monkeypatch.setattr(sampler, "BackgroundPriorities", Mock(return_value=(priorities := Mock())))
    phases = {10: Phase.STEP, 11: Phase.SETUP, 12: phase}
    workers = [Mock(pid=pid, segment=Mock(phase=own, path="/job/page")) for pid, own in phases.items()]
    pool = Mock(is_spare=lambda worker: worker.pid > 10)
    sampler.Sampler(pool, Mock(), node="n", send=Mock(), suspect=Mock(), sampled=Mock())._update_priorities(
        workers, 1.0
    )
    priorities.update.assert_called_once_with(Path("/job"), [10], needed, 1.0)


def test_a_reused_pid_is_left_alone(tmp_path: Path) -> None:
    with session_with_child() as (pid, _):
        current = background.mark(tmp_path, DRILL, pid)
        current.unmark()
        dataclasses.replace(current, started=current.started - 1).mark()
        Node(tmp_path).expect(pid, NORMAL, NORMAL, busy=True)
    assert not background.marked(tmp_path)
