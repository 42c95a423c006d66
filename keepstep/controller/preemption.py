"""Executes the core's preemption actions on the cluster scheduler, and returns the results as events."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from keepstep.core.actions import FindPreemptible, Persist, PreemptMachine, ReturnMachine
from keepstep.core.events import PreemptionEvent
from keepstep.platforms.slurm.preemption import Slurm

Order = FindPreemptible | PreemptMachine | ReturnMachine


class Lending:
    """Runs preemption actions on a scheduler. `put(event)` sends each result to the state machine."""

    def __init__(self, lender: Slurm, put: Callable[[PreemptionEvent], None]) -> None:
        self._lender = lender
        self._put = put
        self._orders: set[asyncio.Task[None]] = set()

    def carry_out(self, order: Order) -> None:
        """Start an action in the background. Its result arrives as an event."""
        self._orders.add(task := asyncio.create_task(self._carry_out(order)))
        task.add_done_callback(self._orders.discard)

    async def _carry_out(self, order: Order) -> None:
        self._put(await self._lender.carry_out(order))

    async def give_back(
        self,
        held: Sequence[ReturnMachine],
        say: Callable[[str, str], None],
        persist: Callable[[list[Persist]], Awaitable[None]],
    ) -> None:
        """Return all preempted machines when the job ends."""
        if self._orders:  # every scheduler command has a timeout
            await asyncio.wait(self._orders)
        for order in held:
            detail = (await self._lender.carry_out(order)).detail
            what = f"job {order.lent_job}" if order.lent_job else f"preempted machine {order.number}"
            if detail:
                say(f"{what} was not released and must be released manually: {detail}", "error")
            else:
                say(f"{what} was released", "info")
            body = {"about": "borrow_over", "number": order.number, "detail": detail}
            await persist([Persist(kind="note", body=body)])
