"""Runs backfill jobs on the slots of idle spares and verifies that they have exited.

A command runs in its own session at the lowest priority, with the slot's device and its own log. It has
exited once no process with its environment marker is left, in any group or session, and the GPU driver lists
none of them. The driver frees a process's memory only when it stops listing it. That check is skipped without
an NVIDIA driver, and has no effect in a container where the driver reports host PIDs.

If the agent is killed, a guardian process kills the backfill jobs.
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

from keepstep import clock
from keepstep.agent.workers import procfs
from keepstep.agent.workers.environment import backfill_environment
from keepstep.agent.workers.guardian import Guardian
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.agent.workers.process import KILL_DEADLINE_S, Process
from keepstep.core.actions import StartBackfill, StopBackfill
from keepstep.core.events import BackfillEnded

POLL_INTERVAL_S = 0.02
DRIVER_TIMEOUT_S = 2.0  # extra time for the driver to respond


def why_gpu_stays_busy(device: str, ended: Collection[int], limit_s: float) -> str | None:
    """Wait until `device` lists none of these processes. Return None on success, or else the reason.

    `device` is an index or a UUID, as in CUDA_VISIBLE_DEVICES.
    """
    left = {"the driver does not respond"}
    # Use a thread so that a hung driver cannot block the caller.
    thread = threading.Thread(target=_query_driver, args=(device, set(ended), limit_s, left), daemon=True)
    thread.start()
    thread.join(limit_s + DRIVER_TIMEOUT_S)
    return "".join(left) or None


def _query_driver(device: str, ended: set[int], limit_s: float, left: set[str]) -> None:
    remaining = _remaining_pids(device, ended, limit_s)
    left.clear()
    if remaining:
        left.add(f"the driver still lists processes {', '.join(map(str, remaining))}")


def _remaining_pids(device: str, ended: set[int], limit_s: float) -> list[int]:
    try:
        import pynvml as nvml
    except ImportError:
        return []
    until_s = clock.running_s() + limit_s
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
            if not (left := sorted(listed & ended)) or clock.running_s() >= until_s:
                return left
            time.sleep(POLL_INTERVAL_S)
    except nvml.NVMLError:
        return []
    finally:
        nvml.nvmlShutdown()


DEFAULT_GRACE_S = 5.0
MAX_RESENT_EXITS = 64  # exits kept for resending after a reconnect
CANNOT_RUN_STATUS = 127  # same status as a shell
SWEEP_INTERVAL_S = 0.01
DEVICE_LIMIT_S = 5.0  # wait for the driver after the processes have exited
EXIT_WAIT_S = 30.0
LOWEST_PRIORITY = 19

log = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class _Run:
    """One run of a backfill job.

    `device` is its CUDA device and `seen` holds its known PIDs. Its children may exit by themselves until
    `kill_at_s`.
    """

    fill: int
    run: int
    mark: str
    process: Process
    device: str
    seen: set[int] = field(default_factory=set)
    stop_requested_s: float | None = None
    kill_at_s: float = 0.0


class BackfillRunner:
    """Manages this node's backfill runs. `send(event)` notifies the controller."""

    def __init__(self, logs: LogStorage, send: Callable[[BackfillEnded], None]) -> None:
        self._logs = logs
        self._send = send
        self._grace_s = DEFAULT_GRACE_S
        self._segments: Path | None = None
        self._guarded = False
        self._guardian: Guardian | None = None
        self._guarding: asyncio.Future[Guardian] | None = None
        self._shutting_down = False
        self.slot_gpus: tuple[str, ...] | None = None  # if the controller has assigned them
        self._starting: dict[int, StartBackfill] = {}
        self._start_tasks: dict[int, asyncio.Task[None]] = {}
        self._runs: dict[int, _Run] = {}
        self._ended: dict[int, BackfillEnded] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def begin(self, segment_dir: Path, grace_s: float, *, guarded: bool) -> None:
        """Configure the runner for a job.

        `grace_s` is the delay between SIGTERM and SIGKILL. `guarded` says that `segment_dir` already has a
        guardian.
        """
        self._segments = segment_dir / "fill"  # so that the directory's cleanup also kills backfill jobs
        self._grace_s, self._guarded = grace_s, guarded

    @property
    def reported_runs(self) -> dict[int, int]:
        """The latest run of each backfill job whose exit has been or will be reported."""
        return (
            {event.fill: event.run for event in self._ended.values()}
            | {run.fill: run.run for run in self._runs.values()}
            | {action.fill: action.run for action in self._starting.values()}
        )

    def resend(self) -> None:
        """Resend recent exits, which may have been lost with the connection."""
        for event in self._ended.values():
            self._send(event)

    def execute(self, action: StartBackfill | StopBackfill) -> None:
        """Start or stop a backfill job. Starts are ignored during shutdown."""
        if isinstance(action, StopBackfill):
            self._end(action)
        elif not self._shutting_down and action.fill not in self._runs.keys() | self._starting.keys():
            self._ended.pop(action.fill, None)
            self._starting[action.fill] = action
            self._start_tasks[action.fill] = self._spawn(self._start(action))

    async def end_all(self, grace_s: float = 0.0) -> None:
        """Stop all backfill jobs for shutdown and wait until their processes are gone."""
        self._shutting_down = True
        for fill in list(self._starting):
            self._cancel_start(fill)
        for run in self._runs.values():
            self._request_stop(run, min(grace_s, self._grace_s))
        # The search for their processes may be blocked by any process that waits for a file server.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_s + EXIT_WAIT_S):
                while self._tasks:
                    await asyncio.wait(self._tasks)
        if self._guardian is not None:
            await asyncio.to_thread(self._guardian.dismiss)
            self._guardian = None

    def _cancel_start(self, fill: int) -> None:
        """Free the slot at once. A process that still starts is killed."""
        self._start_tasks.pop(fill).cancel()
        self._report(BackfillEnded(fill=fill, run=self._starting.pop(fill).run, status=-signal.SIGTERM))

    async def _start(self, action: StartBackfill) -> None:
        """Start the command. A failure to start is reported as an exit."""
        assert self._segments is not None
        mark = str(self._segments / f"{action.fill}-{action.run}")
        environment = backfill_environment(action, mark=mark, slot_gpus=self.slot_gpus)
        try:
            if not self._guarded:
                self._guarded = True
                self._guarding = asyncio.ensure_future(asyncio.to_thread(Guardian, self._segments))
            if self._guarding is not None:
                await asyncio.wait([self._guarding])
                self._guarded = self._guarding.exception() is None
                self._guardian = self._guarding.result()
            async with self._logs.opened(self._logs.run_dir / "fill" / f"fill-{action.fill}.log") as (
                output,
            ):
                process = await Process.start(
                    action.command,
                    environment,
                    directory=action.directory or None,
                    stdout=output,
                    stderr=output,
                    on_exit=lambda: self._spawn_sweep(run),
                    kill_group_on_exit=False,
                )
        except (OSError, ValueError) as error:
            why = f"cannot start the command: {error}"
            self._report(
                BackfillEnded(fill=action.fill, run=action.run, status=CANNOT_RUN_STATUS, detail=why)
            )
            return
        finally:
            if self._starting.get(action.fill) is action:
                del self._starting[action.fill]
                del self._start_tasks[action.fill]
        with contextlib.suppress(OSError):  # already exited
            os.setpriority(os.PRIO_PGRP, process.pid, LOWEST_PRIORITY)
        run = self._runs[action.fill] = _Run(
            action.fill, action.run, mark, process, environment["CUDA_VISIBLE_DEVICES"], {process.pid}
        )

    def _end(self, action: StopBackfill) -> None:
        run = self._runs.get(action.fill)
        if run is not None and run.run == action.run:
            self._request_stop(run, self._grace_s)
        elif action.fill in self._starting and self._starting[action.fill].run == action.run:
            self._cancel_start(action.fill)
        else:
            unknown = BackfillEnded(fill=action.fill, run=action.run, status=None)
            self._send(self._ended.get(action.fill, unknown))

    def _request_stop(self, run: _Run, grace_s: float) -> None:
        """Send SIGTERM, then SIGKILL after the grace period. A second call can only shorten that period."""
        now_s = clock.running_s()
        if run.stop_requested_s is not None:
            run.kill_at_s = min(run.kill_at_s, now_s + grace_s)
            if grace_s <= 0:
                run.process.kill()
            return
        run.stop_requested_s, run.kill_at_s = now_s, now_s + grace_s
        self._spawn(self._stop_main_process(run, grace_s))

    async def _stop_main_process(self, run: _Run, grace_s: float) -> None:
        run.seen.update(marked := await asyncio.to_thread(_marked_pids, run.mark))
        if grace_s > 0:
            _signal(marked, signal.SIGTERM)
        if not await run.process.end(grace_s, signalled=True):
            log.error("backfill job %s survived SIGKILL and is stuck in the kernel", run.fill)

    def _spawn_sweep(self, run: _Run) -> None:
        """Start the cleanup after the run's main process has exited."""
        self._spawn(self._sweep(run))

    async def _sweep(self, run: _Run) -> None:
        """Kill the run's remaining processes, and report its slot as free only once they are gone."""
        since_s, warned = clock.running_s(), False
        while left := await asyncio.to_thread(_marked_pids, run.mark):
            run.seen.update(left)
            now_s = clock.running_s()
            if now_s >= run.kill_at_s:
                _signal(left, signal.SIGKILL)
            if not warned and now_s > max(since_s, run.kill_at_s) + KILL_DEADLINE_S:
                warned = True
                log.error(
                    "backfill job %s: cannot kill processes %s, so its slot stays occupied", run.fill, left
                )
                if self._shutting_down:
                    break
            await asyncio.sleep(1.0 if warned else SWEEP_INTERVAL_S)
        if why := await asyncio.to_thread(why_gpu_stays_busy, run.device, run.seen, DEVICE_LIMIT_S):
            log.error("backfill job %s has exited, but its GPU may not be free: %s", run.fill, why)
        del self._runs[run.fill]
        waited_s = 0.0 if run.stop_requested_s is None else clock.running_s() - run.stop_requested_s
        self._report(BackfillEnded(fill=run.fill, run=run.run, status=run.process.status, waited_s=waited_s))

    def _report(self, event: BackfillEnded) -> None:
        self._ended[event.fill] = event
        while len(self._ended) > MAX_RESENT_EXITS:
            del self._ended[next(iter(self._ended))]
        self._send(event)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task


def _signal(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _marked_pids(mark: str) -> list[int]:
    """Return the processes that were started with this marker. A zombie has no environment."""
    return [pid for pid, variables in procfs.environments() if variables.get("KEEPSTEP_PAGE") == mark]
