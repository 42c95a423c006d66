"""Fill jobs of this node: other people's commands on slots of idle spares, and the proof that they have left.

A command runs in a session of its own, at the lowest priority, with the slot's device and its own log. It counts
as gone when no process that was started with its mark is left, whatever group or session that has made for
itself, and when the driver of its GPU counts none of them any more. It does not outlive its agent: what one that was
killed leaves behind a guardian ends.

Whether NVIDIA's driver still counts an ended process on a GPU: its memory is free when the driver has cleared it away.

Without a driver, or in a container where it names processes by the numbers of the host, there is nothing to wait for.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Collection, Coroutine, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keepstep.agent.guardian import Guardian
from keepstep.agent.workers import procfs
from keepstep.agent.workers.environment import fill_environment
from keepstep.agent.workers.process import KILL_DEADLINE_S, Process
from keepstep.core.actions import StartBackfill, StopBackfill
from keepstep.core.events import BackfillEnded

LOOK_S = 0.02
ANSWER_S = 2.0  # for the driver's answer itself


def await_cleared(device: str, ended: Collection[int], limit_s: float) -> str:
    """Wait until none of these processes is on `device`. Why they may still be there in the end; "": they are not.

    `device`: a number or a UUID, as in CUDA_VISIBLE_DEVICES.
    """
    left = {"its driver does not answer"}
    # A driver that hangs must not take along who waits for it.
    asking = threading.Thread(target=_ask, args=(device, set(ended), limit_s, left), daemon=True)
    asking.start()
    asking.join(limit_s + ANSWER_S)
    return "".join(left)


def _ask(device: str, ended: set[int], limit_s: float, left: set[str]) -> None:
    counted = _still_there(device, ended, limit_s)
    left.clear()
    if counted:
        left.add(f"its driver still counts processes {', '.join(map(str, counted))} there")


def _still_there(device: str, ended: set[int], limit_s: float) -> list[int]:
    try:
        import pynvml as nvml
    except ImportError:
        return []
    until_s = time.monotonic() + limit_s
    try:
        nvml.nvmlInit()
    except nvml.NVMLError:
        return []
    try:
        if device.isdecimal():
            handle = nvml.nvmlDeviceGetHandleByIndex(int(device))
        else:
            handle = nvml.nvmlDeviceGetHandleByUUID(device)
        while True:
            listed = {one.pid for one in nvml.nvmlDeviceGetComputeRunningProcesses(handle)}
            if not (left := sorted(listed & ended)) or time.monotonic() >= until_s:
                return left
            time.sleep(LOOK_S)
    except nvml.NVMLError:
        return []
    finally:
        nvml.nvmlShutdown()


DEFAULT_GRACE_S = 5.0
REMEMBERED = 64  # ends that are told again when the connection was lost
CANNOT_RUN_STATUS = 127  # as a shell says it
SWEEP_INTERVAL_S = 0.01
DEVICE_LIMIT_S = 5.0  # for the driver, once the processes are gone
LOWEST_PRIORITY = 19

log = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class _Run:
    """One start of a command. `kill_at_s`: until then those that it has started may end by themselves.

    `device`: as CUDA names it; `seen`: those of its processes that are known.
    """

    fill: int
    run: int
    mark: str
    process: Process
    device: str
    seen: set[int] = field(default_factory=set)
    told_s: float | None = None
    kill_at_s: float = 0.0


class Fills:
    """The table of runs. `send(event)` tells the controller."""

    def __init__(self, run_dir: Path, send: Callable[[BackfillEnded], None]) -> None:
        self._run_dir = run_dir
        self._send = send
        self._grace_s = DEFAULT_GRACE_S
        self._pages: Path | None = None
        self._guarded = False
        self._guardian: Guardian | None = None
        self._leaving = False
        self._runs: dict[int, _Run] = {}
        self._ended: dict[int, BackfillEnded] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def begin(self, page_dir: Path, grace_s: float, *, guarded: bool) -> None:
        """The job is known. `grace_s`: between SIGTERM and SIGKILL; `guarded`: users of `page_dir` have a
        guardian already."""
        self._pages = page_dir / "fill"  # what carries its mark ends with the users of the page folder
        self._grace_s, self._guarded = grace_s, guarded

    @property
    def known(self) -> dict[int, int]:
        """The run of each fill job of whose end the controller has heard or will hear."""
        return {event.fill: event.run for event in self._ended.values()} | {
            run.fill: run.run for run in self._runs.values()
        }

    def tell_again(self) -> None:
        """The connection was lost, and what was said last perhaps with it."""
        for event in self._ended.values():
            self._send(event)

    def carry_out(self, action: StartBackfill | StopBackfill) -> None:
        """Start or end one. A start is ignored while the node is being left."""
        if isinstance(action, StopBackfill):
            self._end(action)
        elif not self._leaving and action.fill not in self._runs:
            self._start(action)

    async def end_all(self, grace_s: float = 0.0) -> None:
        """The node is left: end them all, and wait until nothing is left of them."""
        self._leaving = True
        for run in self._runs.values():
            self._order_to_leave(run, min(grace_s, self._grace_s))
        while self._tasks:
            await asyncio.wait(self._tasks)
        if self._guardian is not None:
            await asyncio.to_thread(self._guardian.dismiss)
            self._guardian = None

    def _start(self, action: StartBackfill) -> None:
        """Start the command; that it cannot be started is its end."""
        assert self._pages is not None
        if not self._guarded:
            self._guardian, self._guarded = Guardian(self._pages), True
        self._ended.pop(action.fill, None)
        mark = str(self._pages / f"{action.fill}-{action.run}")
        environment = fill_environment(action, mark=mark)
        try:
            output = self._open_log(action.fill)
            try:
                process = Process.start(
                    action.command,
                    environment,
                    directory=action.directory or None,
                    stdout=output,
                    stderr=output,
                    on_exit=lambda: self._spawn_sweep(run),
                    group_ends_with_it=False,
                )
            finally:
                os.close(output)
        except (OSError, ValueError) as error:
            why = f"it cannot be started: {error}"
            self._tell(BackfillEnded(fill=action.fill, run=action.run, status=CANNOT_RUN_STATUS, detail=why))
            return
        with contextlib.suppress(OSError):  # gone already
            os.setpriority(os.PRIO_PGRP, process.pid, LOWEST_PRIORITY)
        run = self._runs[action.fill] = _Run(
            action.fill, action.run, mark, process, environment["CUDA_VISIBLE_DEVICES"], {process.pid}
        )

    def _end(self, action: StopBackfill) -> None:
        run = self._runs.get(action.fill)
        if run is not None and run.run == action.run:
            self._order_to_leave(run, self._grace_s)
        else:
            unknown = BackfillEnded(fill=action.fill, run=action.run, status=None)
            self._send(self._ended.get(action.fill, unknown))

    def _order_to_leave(self, run: _Run, grace_s: float) -> None:
        """SIGTERM, the grace period, SIGKILL of all that it has started; a second order can only hasten it."""
        now_s = time.monotonic()
        if run.told_s is not None:
            run.kill_at_s = min(run.kill_at_s, now_s + grace_s)
            if grace_s <= 0:
                run.process.kill()
            return
        run.told_s, run.kill_at_s = now_s, now_s + grace_s
        self._spawn(self._end_first(run, grace_s))

    async def _end_first(self, run: _Run, grace_s: float) -> None:
        run.seen.update(all_of_them := await asyncio.to_thread(_marked, run.mark))
        if grace_s > 0:
            _signal(all_of_them, signal.SIGTERM)
        if not await run.process.end(grace_s, told=True):
            log.error("fill job %s does not end, not even by SIGKILL: it hangs in the kernel", run.fill)

    def _spawn_sweep(self, run: _Run) -> None:
        """Its first process has ended."""
        self._spawn(self._sweep(run))

    async def _sweep(self, run: _Run) -> None:
        """End what it has left behind; only when nothing is left its slot counts as free."""
        since_s, told = time.monotonic(), False
        while left := await asyncio.to_thread(_marked, run.mark):
            run.seen.update(left)
            now_s = time.monotonic()
            if now_s >= run.kill_at_s:
                _signal(left, signal.SIGKILL)
            if not told and now_s > max(since_s, run.kill_at_s) + KILL_DEADLINE_S:
                told = True
                log.error("fill job %s: processes %s cannot be ended, its slot stays taken", run.fill, left)
                if self._leaving:
                    break
            await asyncio.sleep(1.0 if told else SWEEP_INTERVAL_S)
        if why := await asyncio.to_thread(await_cleared, run.device, run.seen, DEVICE_LIMIT_S):
            log.error("fill job %s has ended, but its GPU may not be free: %s", run.fill, why)
        del self._runs[run.fill]
        waited_s = 0.0 if run.told_s is None else time.monotonic() - run.told_s
        self._tell(BackfillEnded(fill=run.fill, run=run.run, status=run.process.status, waited_s=waited_s))

    def _tell(self, event: BackfillEnded) -> None:
        self._ended[event.fill] = event
        while len(self._ended) > REMEMBERED:
            del self._ended[next(iter(self._ended))]
        self._send(event)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)

    def _open_log(self, fill: int) -> int:
        """All runs of one job append to one file."""
        folder = self._run_dir / "fill"
        folder.mkdir(parents=True, exist_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
        return os.open(folder / f"fill-{fill}.log", flags, 0o600)


def _signal(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _marked(mark: str) -> list[int]:
    """Living processes that were started with this mark, zombies not counted."""
    found = []
    for pid in procfs.pids():
        if procfs.environment(pid).get("KEEPSTEP_PAGE") == mark:
            stat = procfs.stat(pid)
            if stat is not None and stat.state not in "ZX":
                found.append(pid)
    return found
