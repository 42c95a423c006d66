"""Executes the core's preemption actions on the cluster scheduler, and returns the results as events."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from keepstep.core.actions import FindPreemptible, Persist, PreemptMachine, ReturnMachine
from keepstep.core.events import PreemptionEvent
from keepstep.platforms.slurm.preemption import Slurm

PreemptionAction = FindPreemptible | PreemptMachine | ReturnMachine


class PreemptionRunner:
    """Runs preemption actions on a scheduler. `put(event)` sends each result to the state machine."""

    def __init__(self, scheduler: Slurm, put: Callable[[PreemptionEvent], None]) -> None:
        self._scheduler = scheduler
        self._put = put
        self._tasks: set[asyncio.Task[None]] = set()

    def execute(self, action: PreemptionAction) -> None:
        """Start an action in the background. Its result arrives as an event."""
        self._tasks.add(task := asyncio.create_task(self._execute(action)))
        task.add_done_callback(self._tasks.discard)

    async def _execute(self, action: PreemptionAction) -> None:
        self._put(await self._scheduler.execute(action))

    async def return_machines(
        self,
        held: Sequence[ReturnMachine],
        log_line: Callable[[str, str], None],
        persist: Callable[[list[Persist]], Awaitable[None]],
    ) -> None:
        """Return all preempted machines when the job ends."""
        if self._tasks:  # every scheduler command has a timeout
            await asyncio.wait(self._tasks)
        for action in held:
            detail = (await self._scheduler.execute(action)).detail
            what = f"job {action.lent_job}" if action.lent_job else f"preempted machine {action.number}"
            if detail:
                log_line(f"{what} was not released and must be released manually: {detail}", "error")
            else:
                log_line(f"{what} was released", "info")
            body = {"about": "borrow_over", "number": action.number, "detail": detail}
            await persist([Persist(kind="note", body=body)])
