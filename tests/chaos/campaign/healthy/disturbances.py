"""The disturbances. Each is a context manager: it is in effect once entered, and is undone on exit."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from tests.chaos.campaign.healthy.plan import UNTIL_REPLACED, Disturbance
from tests.chaos.campaign.healthy.sites import HealthySite, LaunchedSite, SlurmSite
from tests.chaos.campaign.machines import resume
from tests.chaos.campaign.run import read_steps, write_atomically
from tests.support.disks import frozen

NOTICE_STEPS = 4  # an order is for a step that no rank has begun
WRITE_DELAY_S = 1.5
REPEAT_S = 0.05
CHUNK = b"\n" * 4096


def disturb(site, disturbance: Disturbance) -> contextlib.AbstractContextManager:
    """Return the context in which the job is disturbed."""
    rank = disturbance.rank
    if disturbance.kind == UNTIL_REPLACED:
        return _paused_until_replaced(site, rank)
    match disturbance.kind:
        case "pause rank":
            return _paused([_process(site, rank)])
        case "pause all ranks":
            return _paused(_rank_processes(site))
        case "pause spare":
            return _paused([_process(site, None)])
        case "pause loader worker":
            return _paused_loader_worker(site, rank)
        case "pause controller":
            return _paused([psutil.Process(site.run.latest().address().pid)])
        case "pause agent":
            return _paused([psutil.Process(site.launchers[_other_nodes(site, rank)[0]].pid)])
        case "pause node":
            return _paused(site.processes(site.worker(rank)["node"]))
        case "pause job":
            return _paused(site.processes())
        case "scontrol suspend":
            return _suspended(site)
        case "link outage":
            return site.network.split(_other_nodes(site, rank)[:1])
        case "link outage of node 0":
            return site.network.split(["node0"])
        case "switch outage":
            return site.network.split(_other_nodes(site, rank)[:2])
        case "blocked storage":
            return frozen(site.storage)
        case "slow storage":
            return _slow_storage(site.storage)
        case "blocked console":
            return _blocked_console(site)
        case "long transfer":
            return _transfer(site, rank)
        case "unequal work":
            return _unequal_work(site, rank)
        case "queued kernels":
            return _queued_kernels(site, disturbance)
    raise ValueError(f"unknown disturbance: {disturbance.kind}")


def _process(site: HealthySite, rank: int | None) -> psutil.Process:
    return psutil.Process(site.worker(rank)["pid"])


def _rank_processes(site: HealthySite) -> list[psutil.Process]:
    return [_process(site, rank) for rank in range(site.plan.ranks)]


def _other_nodes(site: HealthySite, first_rank: int) -> list[str]:
    """Return the nodes of the ranks from `first_rank` on, without node 0."""
    ranks = site.plan.ranks
    nodes = [site.worker((first_rank + offset) % ranks)["node"] for offset in range(ranks)]
    return [node for node in nodes if node != "node0"]


def _is_stopped(process: psutil.Process) -> bool:
    return process.status() == psutil.STATUS_STOPPED


@contextlib.contextmanager
def _paused(processes: Iterable[psutil.Process]) -> Iterator[list[psutil.Process]]:
    """Stop the processes, and yield those that still existed."""
    stopped = []
    try:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.suspend()
                stopped.append(process)
        yield stopped
    finally:
        resume(stopped)


@contextlib.contextmanager
def _paused_until_replaced(site: HealthySite, rank: int) -> Iterator[None]:
    process = _process(site, rank)
    with _paused([process]):
        site.until(lambda: site.worker(rank)["pid"] != process.pid, f"a replacement of rank {rank}")
        yield


@contextlib.contextmanager
def _paused_loader_worker(site: HealthySite, rank: int) -> Iterator[None]:
    parent = _process(site, rank)
    with contextlib.ExitStack() as stack:

        def pause() -> list[psutil.Process]:
            workers = [child for child in parent.children() if child.name() == "pt_data_worker"]
            return stack.enter_context(_paused(workers))

        # A worker lives for only one epoch.
        site.until(pause, "a loader worker", ignoring=(psutil.NoSuchProcess,))
        yield


@contextlib.contextmanager
def _suspended(site: SlurmSite) -> Iterator[None]:
    ranks = _rank_processes(site)
    site.job.lab.run("scontrol", "suspend", site.job.id)
    try:
        site.until(lambda: all(map(_is_stopped, ranks)), "Slurm to stop the ranks")
        yield
    finally:
        site.job.lab.run("scontrol", "resume", site.job.id)


@contextlib.contextmanager
def _repeating(action: Callable[[threading.Event], object]) -> Iterator[None]:
    """Repeat an action in a thread. Its argument is set when the context ends, and its error is raised then."""
    over = threading.Event()

    def repeat() -> None:
        while not over.wait(REPEAT_S):
            action(over)

    with ThreadPoolExecutor(1) as pool:
        repetition = pool.submit(repeat)
        try:
            yield
        finally:
            over.set()
        repetition.result()


def _slow_storage(disk: Path) -> contextlib.AbstractContextManager:
    def delay_writes(over: threading.Event) -> None:
        with frozen(disk):
            over.wait(WRITE_DELAY_S)

    return _repeating(delay_writes)


def _open_pipe(path: Path):
    """Open a named pipe for writes that never block. Raises OSError if it has no reader."""
    return open(os.open(path, os.O_WRONLY | os.O_NONBLOCK), "wb", buffering=0)


@contextlib.contextmanager
def _blocked_console(site: LaunchedSite) -> Iterator[None]:
    reader = psutil.Process(site.console_reader.pid)
    with _paused([reader]), _open_pipe(site.console) as pipe:
        site.until(lambda: _is_stopped(reader), "the console's reader to stop")
        while pipe.write(CHUNK):  # returns None once the pipe is full
            pass
        yield


@contextlib.contextmanager
def _transfer(site: HealthySite, rank: int) -> Iterator[None]:
    """Feed a program that the rank waits for. If Keepstep ends that program, this raises BrokenPipeError."""
    source = site.folder / f"transfer-{rank}"
    os.mkfifo(source)
    with site.until(lambda: _open_pipe(source), "the transfer to begin", ignoring=(OSError,)) as pipe:
        source.unlink()
        with _repeating(lambda _: pipe.write(CHUNK)):
            yield


@contextlib.contextmanager
def _unequal_work(site: HealthySite, rank: int) -> Iterator[None]:
    order = site.folder / f"heavy-{rank}"
    order.touch()
    yield
    order.unlink()


@contextlib.contextmanager
def _queued_kernels(site: HealthySite, disturbance: Disturbance) -> Iterator[None]:
    """Give one step a long queue of short kernels. A replacement that repeats the step queues them again."""
    rank = disturbance.rank
    step = read_steps(site.folder, site.plan.ranks)[rank] + NOTICE_STEPS
    write_atomically(site.folder / f"kernels-{rank}-{step}", str(disturbance.duration_s))
    site.until(lambda: read_steps(site.folder, site.plan.ranks)[rank] >= step, "the step of the kernels")
    yield
