"""Reports stopped or hung workers to the controller and collects diagnostics before they are killed."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Any

from keepstep.agent.diagnostics.worker_dump import DEADLINE_S, WorkerDiagnostics
from keepstep.agent.watchdog.sampler import sample_worker
from keepstep.agent.workers.pool import WorkerProcess
from keepstep.core.actions import KillWorker
from keepstep.core.detection.hangs import STOPPED, Suspicion, has_resumed
from keepstep.core.events import WorkerSuspected

# Other ranks are already blocked by a stopped worker, so its report does not wait for stacks.
STOPPED_REPORT_S = 0.05
# The signal that requests stacks can interrupt a blocking call. The worker gets this long to show that it resumed.
RESUME_GRACE_S = 0.25

log = logging.getLogger(__name__)


class SuspectReporter:
    """Reports suspected workers. `published` returns the latest step that all ranks hold."""

    def __init__(
        self,
        dumps: WorkerDiagnostics,
        published: Callable[[], int],
        send: Callable[[WorkerSuspected], None],
    ) -> None:
        self._dumps = dumps
        self._published = published
        self._send = send
        self._collecting: dict[int, asyncio.Task[None]] = {}

    async def report(self, worker: WorkerProcess, suspicion: Suspicion) -> None:
        """Send WorkerSuspected, immediately for a stopped worker and with stacks (up to 2 s) for a hung one.

        Nothing is sent if the worker resumes in the meantime.
        """
        worker.suspected_since_s = suspicion.since_s
        facts = {**suspicion.evidence, **self._dumps.basic_facts(worker, suspicion.reason)}
        collecting = asyncio.create_task(self._collect(worker, facts))
        self._collecting[worker.number] = collecting
        stopped = suspicion.evidence.get("state") == STOPPED
        await asyncio.wait({collecting}, timeout=STOPPED_REPORT_S if stopped else DEADLINE_S)
        if not stopped and suspicion.sample is not None:
            await asyncio.sleep(RESUME_GRACE_S)
        if not worker.alive:
            return  # its exit has already been reported
        sample = sample_worker(worker, others_wait=True, children_s={})
        if sample is not None and has_resumed(suspicion, sample):
            log.info("worker %s has resumed and is not replaced (%s)", worker.number, suspicion.reason)
            collecting.cancel()
            worker.suspected_since_s = None
            self._dumps.retract(worker.number)
            return
        self._send(
            WorkerSuspected(
                worker=worker.number,
                reason=suspicion.reason,
                published=self._published(),
                evidence=dict(facts),
                first_evidence_s=suspicion.since_s,
            )
        )

    async def kill(self, worker: WorkerProcess, action: KillWorker) -> None:
        """Kill a worker once its diagnostics are collected, waiting up to DEADLINE_S for them.

        The worker is already fenced, so this delay does not hold up recovery.
        """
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
