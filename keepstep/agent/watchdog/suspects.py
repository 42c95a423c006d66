"""Reports stopped or hung workers to the controller and collects diagnostics before they are killed."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from keepstep import clock
from keepstep.agent.diagnostics.worker_dump import DEADLINE_S, WorkerDiagnostics
from keepstep.agent.watchdog.sampler import sample_worker
from keepstep.agent.workers.pool import WorkerProcess
from keepstep.core.actions import KillWorker
from keepstep.core.detection.hangs import STOPPED, Sample, Suspicion, has_resumed
from keepstep.core.events import WorkerContinued, WorkerSuspected

# Other ranks are already blocked by a stopped worker, so its report does not wait for stacks.
STOPPED_REPORT_S = 0.05
# The signal that requests stacks can interrupt a blocking call. The worker gets this long to show that it resumed.
RESUME_GRACE_S = 0.25

log = logging.getLogger(__name__)


class _Report(NamedTuple):
    worker: WorkerProcess
    suspicion: Suspicion
    event: WorkerSuspected


class SuspectReporter:
    """Reports suspected workers. `published` returns the latest step that all ranks hold."""

    def __init__(
        self,
        dumps: WorkerDiagnostics,
        published: Callable[[], int],
        send: Callable[[WorkerSuspected | WorkerContinued], None],
    ) -> None:
        self._dumps = dumps
        self._published = published
        self._send = send
        self._collecting: dict[int, asyncio.Task[None]] = {}
        self._reported: dict[int, _Report] = {}

    async def report(self, worker: WorkerProcess, suspicion: Suspicion) -> None:
        """Send WorkerSuspected, immediately for a stopped worker and with stacks (up to 2 s) for a hung one.

        Nothing is sent if the worker resumes in the meantime. The controller may wait for hours, so a repeated
        report reuses the diagnostics of the first.
        """
        known = self._reported.get(worker.number)
        if known is not None and known.suspicion.since_s == suspicion.since_s:
            self._reported[worker.number] = known._replace(suspicion=suspicion)
            self._send(replace(known.event, reason=suspicion.reason))
            return
        facts = {**suspicion.evidence, **self._dumps.basic_facts(worker, suspicion.reason)}
        collecting = self._begin_dump(worker, facts, suspicion.since_s)
        stopped = suspicion.evidence.get("state") == STOPPED
        await asyncio.wait({collecting}, timeout=STOPPED_REPORT_S if stopped else DEADLINE_S)
        if not stopped and suspicion.sample is not None:
            await asyncio.sleep(RESUME_GRACE_S)
        if not worker.alive:
            return  # its exit has already been reported
        sample = sample_worker(worker, others_wait=True, children_s={})
        if sample is not None and has_resumed(suspicion, sample):
            self._retract(worker, suspicion)
            return
        event = WorkerSuspected(
            worker=worker.number,
            reason=suspicion.reason,
            published=self._published(),
            evidence=dict(facts),
            first_evidence_s=suspicion.since_s,
        )
        self._reported[worker.number] = _Report(worker, suspicion, event)
        self._send(event)

    def dump_hung(self, worker: WorkerProcess, reason: str) -> None:
        """Begin to save the diagnostics of a worker that the controller has found hung. Call before `kill`."""
        if worker.number not in self._collecting:
            self._begin_dump(worker, self._dumps.basic_facts(worker, reason), clock.running_s())

    def _begin_dump(self, worker: WorkerProcess, facts: dict[str, Any], since_s: float) -> asyncio.Task[None]:
        worker.suspected_since_s = since_s
        self._collecting[worker.number] = asyncio.create_task(self._collect(worker, facts))
        return self._collecting[worker.number]

    def retract_resumed(self, samples: Sequence[Sample]) -> None:
        """Send WorkerContinued for each reported worker that these samples of all live workers show running."""
        reported = self._reported
        self._reported = {}
        for sample in samples:
            if (report := reported.get(sample.worker)) is None:
                continue
            if has_resumed(report.suspicion, sample):
                self._retract(report.worker, report.suspicion)
                self._send(WorkerContinued(worker=sample.worker))
            else:
                self._reported[sample.worker] = report

    def _retract(self, worker: WorkerProcess, suspicion: Suspicion) -> None:
        log.info("worker %s has resumed and is not replaced (%s)", worker.number, suspicion.reason)
        if (collecting := self._collecting.pop(worker.number, None)) is not None:
            collecting.cancel()
        worker.suspected_since_s = None
        self._dumps.retract(worker.number)

    async def kill(self, worker: WorkerProcess, action: KillWorker) -> None:
        """Kill a worker once its diagnostics are collected, waiting up to DEADLINE_S for them.

        The worker is already fenced, so this delay does not hold up recovery.
        """
        self._reported.pop(worker.number, None)
        collecting = self._collecting.pop(worker.number, None)
        if collecting is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(DEADLINE_S):
                    await asyncio.wait({collecting})
                    await self._dumps.wait_for_devices(worker.number)
            collecting.cancel()
        worker.killed_on_purpose = True
        if not await worker.process.end(action.grace_s):
            log.error("worker %s survived SIGKILL and is stuck in the kernel", worker.number)

    def close(self) -> None:
        """Cancel pending diagnostics collection."""
        self._dumps.close()
        for collecting in self._collecting.values():
            collecting.cancel()

    async def _collect(self, worker: WorkerProcess, facts: dict[str, Any]) -> None:
        try:
            await self._dumps.dump_suspect(worker, facts)
        except OSError as error:  # a full disk must not keep a hung worker alive
            log.error("the diagnostics for worker %s are incomplete: %s", worker.number, error)
            facts["incomplete"] = str(error)
