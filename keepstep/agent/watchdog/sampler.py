"""Samples /proc and the shared memory of this node's workers five times per second.

The core's hang detector decides from the samples whether a worker is stopped, hung or just slow. Progress is
reported immediately for the first steps, then at the interval that the controller sets.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from keepstep import clock
from keepstep.agent.tasks import tick
from keepstep.agent.watchdog.timings import INTERVAL_S, MAX_INTERVAL_S, TimingReporter
from keepstep.agent.workers import procfs
from keepstep.agent.workers.counters import phase_name, step_of, why_invalid
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import NodeWorkers, WorkerProcess
from keepstep.agent.workers.priorities import BackgroundPriorities
from keepstep.core.detection.hangs import HangConfig, HangDetector, Sample, Suspicion
from keepstep.core.events import HealthSeen, NodeProgressed

POLL_INTERVAL_S = 0.2
# These steps are reported without delay at any cluster size. Once they are known, a failure replaces one rank
# instead of restarting all of them.
FIRST_STEPS = 3


class ReportPacer:
    """Limits progress reports to one per `progress_s` seconds."""

    def __init__(self) -> None:
        self.progress_s = POLL_INTERVAL_S
        self._reported_s = 0.0

    def is_due(self, now_s: float, reported: int) -> bool:
        """Return whether a report is due, and if so count it as sent. `reported` is the last published step
        sent.
        """
        early = reported < FIRST_STEPS
        if now_s - self._reported_s < (POLL_INTERVAL_S if early else self.progress_s) - POLL_INTERVAL_S / 2:
            return False
        # All nodes take the first steps together. Add jitter so that later reports are spread out.
        self._reported_s = now_s - random.random() * self.progress_s if early else now_s
        return True


# Step timings are sent once per this many progress reports.
TIMINGS_EVERY_REPORTS = 6

# How often to sample the workers' child processes, which requires scanning every process on the machine.
CHILD_POLL_INTERVAL_S = 1.0

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
# The order of phases within a step. The worker that is furthest behind is the one being waited for. DONE
# comes before the extra commit barrier in run.finish().
_ORDER = {"SETUP": 0, "DONE": 1, "BETWEEN": 1, "ASIDE": 1, "STEP": 2, "GATE": 3, "UPDATE": 4, "BLOCK_END": 5}


class Sampler:
    """Samples the workers until cancelled.

    `send` receives NodeProgressed when workers advance, at most once per interval. `suspect` receives each
    suspicion, and `sampled` all samples.
    """

    def __init__(
        self,
        workers: NodeWorkers,
        announcements: AnnouncedMembership,
        *,
        node: str,
        send: Callable[[NodeProgressed | HealthSeen], None],
        suspect: Callable[[WorkerProcess, Suspicion], None],
        sampled: Callable[[Sequence[Sample]], None],
        config: HangConfig | None = None,
    ) -> None:
        self._pacer = ReportPacer()
        self._node = node
        self._workers = workers
        self._announcements = announcements
        self._send = send
        self._suspect = suspect
        self._sampled = sampled
        self._machine = HangDetector(config)
        self._reported: dict[int, int] = {}
        self._reported_published = -1
        self._children_due_s = 0.0
        self._timings = TimingReporter(node, announcements.rank_of)
        self._priorities = BackgroundPriorities()

    def set_hang_timeout(self, timeout_s: float | None) -> None:
        """Apply the job's `--hang-timeout`. None keeps the configured limit."""
        if timeout_s is not None:
            self._machine.config = replace(self._machine.config, hang_timeout_s=timeout_s)

    def set_progress_interval(self, progress_s: float) -> None:
        """Set the report interval and resend all progress, since the controller may have restarted."""
        self._reported, self._reported_published = {}, -1
        self._pacer.progress_s = progress_s
        self._timings.interval_s = min(MAX_INTERVAL_S, max(INTERVAL_S, TIMINGS_EVERY_REPORTS * progress_s))

    def report_overhead(self) -> None:
        """Report the last steps of a job now, because its workers may exit before the next sample."""
        if (overhead := self._timings.take_overhead(self._workers.living())) is not None:
            self._send(HealthSeen(node=self._node, overhead=overhead))

    async def run(self) -> None:
        while True:
            await tick(POLL_INTERVAL_S)
            now_s = clock.running_s()
            if self._pacer.is_due(now_s, self._reported_published):
                self._report_progress()
                if (timed := self._timings.report(self._workers.living(), now_s)) is not None:
                    self._send(timed)
            watched = [worker for worker in self._workers.living() if not worker.killed_on_purpose]
            self._update_priorities(watched, now_s)
            waited = self._waited_for(watched) | {w.number for w in watched if w.blocks_other_nodes}
            children_s: Mapping[int, float] = {}
            if now_s >= self._children_due_s and (
                suspicious := self._machine.inactive_workers(now_s) & waited
            ):
                self._children_due_s = now_s + CHILD_POLL_INTERVAL_S
                children_s = children_cpu_s({w.pid for w in watched if w.number in suspicious})
            samples = [
                s for w in watched if (s := sample_worker(w, w.number in waited, children_s)) is not None
            ]
            self._sampled(samples)
            for suspicion in self._machine.step(samples, now_s):
                worker = self._workers.get(suspicion.worker)
                assert worker is not None
                self._suspect(worker, suspicion)

    def _update_priorities(self, workers: Sequence[WorkerProcess], now_s: float) -> None:
        if not workers:
            return
        spares = list(filter(self._workers.is_spare, workers))
        ranks = [worker.pid for worker in workers if worker not in spares]
        # Until one spare is idle, a failure would make all ranks wait for what is left of its start.
        covered = any(phase_name(spare.segment) == "PARKED" for spare in spares)
        needed = [] if covered else [spare.pid for spare in spares]
        self._priorities.update(Path(workers[0].segment.path).parent, ranks, needed, now_s)

    def _waited_for(self, watched: Iterable[WorkerProcess]) -> set[int]:
        """Return the ranks' workers that are furthest behind, provided that another one is ahead."""
        generation = self._announcements.generation
        members = [w for w in watched if self._announcements.rank_of(w.number) is not None]
        members = [w for w in members if w.segment.generation == generation]
        if len({w.segment.loop_exit_step for w in members}) > 1:
            # A rank still in the loop may be blocked by one that left it. The controller handles this case.
            return set()
        # Collective counts are per process, so they are comparable only if the workers started together.
        comparable = all(self._announcements.is_original_member(w.number) for w in members)
        positions = {
            w.number: (
                w.segment.step,
                _ORDER.get(phase_name(w.segment), 9),
                w.segment.collectives if comparable else 0,
            )
            for w in members
        }
        least, most = min(positions.values(), default=None), max(positions.values(), default=None)
        return {number for number, point in positions.items() if point == least != most}

    def _report_progress(self) -> None:
        generation = self._announcements.generation
        if generation is None:
            return
        living = self._workers.living()
        # A worker that has not entered the latest generation still reports steps of the previous one.
        entered = [w for w in living if w.segment.generation == generation]
        steps = {w.number: step for w in entered if (step := step_of(w.segment)) is not None}
        published = self._workers.published()
        report = {number: step for number, step in steps.items() if self._reported.get(number) != step}
        if report or published != self._reported_published:
            self._reported, self._reported_published = steps, published
            self._send(
                NodeProgressed(node=self._node, generation=generation, published=published, steps=report)
            )


def children_cpu_s(leaders: set[int]) -> dict[int, float]:
    """Return the CPU time of all other processes in each leader's session, including exited children."""
    ticks = dict.fromkeys(leaders, 0)
    for pid in procfs.pids_in(leaders, os.getsid):
        found = procfs.stat(pid)
        if found is not None and found.session in leaders:
            ticks[found.session] += found.children_ticks + (0 if pid == found.session else found.cpu_ticks)
    return {leader: spent / _TICKS_PER_S for leader, spent in ticks.items()}


def sample_worker(worker: WorkerProcess, others_wait: bool, children_s: Mapping[int, float]) -> Sample | None:
    """Read the counters of a worker. Returns None if its process is gone."""
    pid = worker.pid
    found = procfs.stat(pid)
    if found is None:
        return None
    segment = worker.segment
    return Sample(
        worker=worker.number,
        state=found.state,
        cpu_s=found.cpu_ticks / _TICKS_PER_S,
        io_bytes=procfs.io_bytes(pid) or 0,
        collectives=segment.collectives,
        step=segment.step,
        phase=phase_name(segment),
        phase_age_s=(time.monotonic_ns() - segment.phase_since_ns) / 1e9,
        # A rank at a breakpoint does not hang. The console says that it waits for input.
        # The host of a stuck GPU keeps enqueuing collectives, so a rank that waits for that GPU can seem to be behind.
        others_wait=others_wait and not worker.waits_for_other_gpus() and not worker.waits_for_input(),
        children_cpu_s=children_s.get(pid),
        violation=why_invalid(segment),
    )
