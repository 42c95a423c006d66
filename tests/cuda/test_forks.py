"""A forked child destroys none of Keepstep's CUDA objects, which would abort it."""

from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import pytest
import torch

from keepstep.worker.process import overhead
from keepstep.worker.tensors import tensor_bytes
from tests.cuda.lane import Lane
from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills

SCRIPT = Path(__file__).parent / "scripts" / "forking.py"


def recorded_event() -> torch.cuda.Event:
    event = torch.cuda.Event()
    event.record()
    return event


def assert_child_survives(work: Callable[[], object] = gc.collect) -> None:
    if (pid := os.fork()) == 0:
        work()
        os._exit(0 if gc.isenabled() else 1)
    assert os.waitpid(pid, 0)[1] == 0
    assert gc.isenabled()


def fork_beside(work: Callable[[Callable[[], None]], None]) -> None:
    """Run `work(pause)` on another thread, and fork during its pause."""
    barrier = threading.Barrier(2, timeout=60)

    def pause() -> None:
        barrier.wait()
        barrier.wait()

    thread = threading.Thread(target=work, args=[pause], daemon=True)
    thread.start()
    barrier.wait()
    assert_child_survives()
    barrier.wait()
    thread.join()


def start_measuring() -> None:
    torch.ones(1, device="cuda")
    for _ in range(overhead.RECOVERY_STEPS):
        overhead.end_step(Mock(), 1, 0)


def section_of_another_thread() -> None:
    def work(pause: Callable[[], None]) -> None:
        start_measuring()
        with overhead.DRILL:
            pause()

    fork_beside(work)


def section_in_the_child() -> None:
    start_measuring()
    with overhead.SNAPSHOT:
        assert_child_survives(overhead.DRILL(lambda: overhead.end_step(Mock(), 1, 1)))


def read_ahead_of_another_thread() -> None:
    def used_on_a_side_stream() -> torch.Tensor:
        tensor = torch.ones(4, device="cuda")
        tensor.record_stream(torch.cuda.Stream())
        return tensor

    def work(pause: Callable[[], None]) -> None:
        with tensor_bytes.read_ahead(used_on_a_side_stream() for _ in range(2)):
            pause()

    fork_beside(work)


def frame_and_exception_of_another_thread() -> None:
    def work(pause: Callable[[], None]) -> None:
        event = recorded_event()
        try:
            raise ValueError(recorded_event())
        except ValueError:
            pause()
        event.synchronize()

    fork_beside(work)


def garbage() -> None:
    cycle: list[object] = [recorded_event()]
    cycle.append(cycle)
    gc.collect()  # moves it to the oldest generation, so that the parent does not free it
    del cycle
    assert_child_survives()


def assert_loader_worker_survives() -> None:
    child = multiprocessing.get_context("fork").Process()
    child.start()
    child.join()
    assert child.exitcode == 0


def argument_of_an_exit_handler() -> None:
    atexit.register(len, [recorded_event()])
    assert_loader_worker_survives()


def owner_of_an_exit_handler() -> None:
    atexit.register({"event": recorded_event()}.clear)
    assert_loader_worker_survives()


def shutdown_of_the_child() -> None:
    # The globals of a real module may happen to outlive the shutdown.
    sys.modules["keepstep.holder"] = ModuleType("keepstep.holder")
    vars(sys.modules["keepstep.holder"])["event"] = recorded_event()
    assert_child_survives(sys.exit)


@pytest.mark.parametrize(
    "case",
    [
        section_of_another_thread,
        section_in_the_child,
        read_ahead_of_another_thread,
        frame_and_exception_of_another_thread,
        garbage,
        argument_of_an_exit_handler,
        owner_of_an_exit_handler,
    ],
)
def test_child_frees_no_inherited_object(lane: Lane, case: Callable[[], None]) -> None:
    lane.spawn(case)


def test_child_may_shut_its_interpreter_down(lane: Lane) -> None:
    lane.spawn(shutdown_of_the_child, TEST_PREFORK_SOCKET="")


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("baselines")
def test_script_forks_after_drills_recoveries_and_saves(tmp_path: Path) -> None:
    job = JobDescription(
        SCRIPT,
        ["transparent", "36"],
        checkpoints=tmp_path / "checkpoints",
        options=("--checkpoint-every", "10steps"),
        timeout_s=450,
    )
    outcome = check(tmp_path, job, [Drills(), Kill(26, ranks=(1,))])
    assert len(outcome.incidents) == 1
    assert list(tmp_path.glob("checkpoints/step-*"))


@pytest.mark.timeout(300)
def test_model_aware_script_forks_after_a_recovery(lane: Lane) -> None:
    job = lane.assert_recovers([str(SCRIPT), "model-aware", "15"], "rank=1,step=6,at=forward")
    assert len(job.ledger("incident_closed")) == 1
