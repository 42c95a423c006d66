"""Carry out a plan while the job's processes announce where they are."""

from __future__ import annotations

import contextlib
import random
import signal
import statistics
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import pairwise

import psutil

from keepstep.client.job import replicas_of
from keepstep.ledger.rundir import RunDirectory
from tests.support.waiting import wait_until
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.launch import Launch
from tests.transparent.harness.outcome import Announcement, Outcome, SentKill
from tests.transparent.harness.plan import (
    CATCH_UP,
    EXIT,
    OF_REPLACEMENT,
    RESTORE,
    STEP,
    WARM_UP,
    Call,
    Kill,
    Stop,
)

FIRST_STEP_S = 0.02  # assumed until steps have been timed
STEPS_SPANNED = 1.3  # a random kill may land this many step times after its commit point
RESTORE_SPAN_S = 0.15
SAVE_PACE_S = 0.05  # for each announcement, until the next save has begun
WAIT_S = 60.0


class Injector:
    """Decides, at each announcement, whether the next entry of the plan is due."""

    def __init__(
        self, launch: Launch, outcome: Outcome, plan: Sequence[Kill | Call | Stop], seed: int
    ) -> None:
        self._launch, self._outcome = launch, outcome
        self._random = random.Random(seed)
        self._plan = outcome.pending = list(plan)
        self._holders: dict[int, Announcement] = {}  # the newest announcement of each rank
        self._killed: set[int] = set()
        self._step_times_s: deque[float] = deque(maxlen=8)
        self._armed: Announcement | None = None  # where the timer of a random kill was started
        self._call: tuple[Call, Future[object]] | None = None
        self.due_s: float | None = None

    def on_announcement(self, seen: Announcement) -> None:
        """Handle an announcement. Its sender is held until this returns."""
        if seen.worker in self._killed:
            return
        if not seen.warming_up:
            self._outcome.announcements.append(seen)
            self._holders[seen.rank] = seen
            if seen.place == STEP and seen.rank == 0:
                self._step_times_s.append(seen.time_s)
        if self._armed is not None:
            if self._is_last_chance(self._armed, seen):
                self.fire()
        elif not self._call_is_running(seen) and self._plan:
            self._consider(self._plan[0], seen)

    def fire(self) -> None:
        """Send the kill whose timer is running."""
        assert self._armed is not None
        seen, self._armed, self.due_s = self._armed, None, None
        self._kill(seen)

    def finish(self) -> None:
        """Raise the exception of a call that failed after the last announcement."""
        if self._call is not None:
            self._call[1].result(self._launch.job.timeout_s)

    def _consider(self, entry: Kill | Call | Stop | Drills, seen: Announcement) -> None:
        if isinstance(entry, Kill) and entry.at in OF_REPLACEMENT:
            self._consider_replacement(entry, seen)
        elif isinstance(entry, Stop) and entry.in_warm_up:
            if seen.warming_up:
                self._stop(entry, seen)
        elif seen.warming_up or seen.step < entry.step or not self._has_recovered():
            return
        elif isinstance(entry, Stop):
            self._stop(entry, seen)
        elif isinstance(entry, Drills):
            if seen.rank == 0 and seen.place in (STEP, EXIT) and entry.hold(self._launch.run_dir, seen.step):
                del self._plan[0]
                self._outcome.incidents_before_drills = len(self._outcome.incidents)
                if entry.stop:
                    self._launch.send_signal(signal.SIGTERM, launcher_only=True)
        elif isinstance(entry, Call):
            threads = ThreadPoolExecutor(1)
            self._call = entry, threads.submit(entry.function, self._launch.run_dir)
            threads.shutdown(wait=False)
            del self._plan[0]
        elif seen.place == entry.at == STEP:
            if self._holders.keys() >= set(entry.ranks):
                self._arm(seen, STEPS_SPANNED * self._step_s())
        elif seen.place == entry.at and seen.rank == (entry.ranks[0] if entry.by is None else entry.by):
            self._kill(seen)

    def _consider_replacement(self, entry: Kill, seen: Announcement) -> None:
        if seen.rank != self._outcome.kills[-1].ranks[0]:
            return
        if entry.at == (WARM_UP if seen.warming_up else CATCH_UP):
            self._kill(seen)
        elif entry.at == RESTORE and seen.warming_up and seen.place == STEP:
            self._arm(seen, RESTORE_SPAN_S)

    def _stop(self, entry: Stop, seen: Announcement) -> None:
        """Hold the job while it saves, and until it has noticed the signal, so that it cannot outrun either."""
        if entry.saved:
            newest = max(entry.step, seen.step - 1)
            wait_until(lambda: all(self._checkpoints_from(newest)), WAIT_S, "the checkpoint to be complete")
            if not any(self._checkpoints_from(entry.step)):
                time.sleep(SAVE_PACE_S)
                return
        del self._plan[0]
        self._launch.send_signal(entry.number, launcher_only=entry.launcher_only)
        if entry.number != signal.SIGKILL:
            notice = f"stopping on {entry.number.name}"
            wait_until(lambda: notice in self._outcome.console, WAIT_S, "the job to begin to stop")

    def _checkpoints_from(self, step: int) -> list[bool]:
        """Return whether each checkpoint of `step` or a later one is complete."""
        folders = self._launch.job.checkpoints.glob("step-*")
        return [(one / "manifest.json").exists() for one in folders if int(one.name.split("-")[1]) >= step]

    def _arm(self, seen: Announcement, span_s: float) -> None:
        self._armed, self.due_s = seen, time.monotonic() + self._random.uniform(0, span_s)

    def _is_last_chance(self, armed: Announcement, seen: Announcement) -> bool:
        if seen.warming_up:
            return False
        if armed.warming_up:
            return seen.worker == armed.worker
        return seen.place == EXIT or seen.step > armed.step + 1

    def _kill(self, seen: Announcement) -> None:
        kill = self._plan.pop(0)
        assert isinstance(kill, Kill)
        victims = [seen] if kill.at in OF_REPLACEMENT else [self._holders[rank] for rank in kill.ranks]
        processes = [psutil.Process(victim.pid) for victim in victims]  # fails if one has already exited
        if kill.node:
            nodes = {victim.node for victim in victims}
            if kill.backup:
                rows = replicas_of(RunDirectory(self._launch.run_dir))["ranks"]
                nodes |= {rows[victim.rank]["backup_nodes"][0] for victim in victims}
            victims += [one for one in self._holders.values() if one.node in nodes and one not in victims]
            processes = [process for node in nodes for process in self._launch.processes(node)]
        sent_s = time.monotonic()
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        workers, ranks = zip(*((victim.worker, victim.rank) for victim in victims), strict=True)
        self._killed.update(workers)
        step = max(one.step for one in self._holders.values())
        self._outcome.kills.append(
            SentKill(kill=kill, workers=workers, ranks=ranks, step=step, time_s=sent_s)
        )

    def _has_recovered(self) -> bool:
        """Whether a step was committed since the last kill, and its incident is closed."""
        if not self._outcome.kills:
            return True
        last = self._outcome.kills[-1]
        if any(one.worker in self._killed for one in self._holders.values()):
            return False
        if max(one.step for one in self._holders.values()) <= last.step + 1:
            return False
        return all(incident["state"] != "open" for incident in self._outcome.incidents)

    def _call_is_running(self, seen: Announcement) -> bool:
        if self._call is None:
            return False
        call, future = self._call
        if not seen.warming_up and (seen.place == EXIT or (seen.place == STEP and seen.rank == 0)):
            with contextlib.suppress(TimeoutError):
                future.exception(self._launch.job.timeout_s if seen.place == EXIT else call.pace_s)
        if future.done():
            self._call = None
            future.result()
        return self._call is not None

    def _step_s(self) -> float:
        gaps_s = [later - earlier for earlier, later in pairwise(self._step_times_s)]
        return statistics.median_low(gaps_s) if gaps_s else FIRST_STEP_S
