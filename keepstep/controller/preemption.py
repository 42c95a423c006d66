"""Machines that a job borrows: the core's orders go to the lender, one after the other, and come back as events."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from keepstep.core.actions import FindPreemptible, Persist, PreemptMachine, ReturnMachine
from keepstep.core.events import PreemptionEvent
from keepstep.platforms.slurm.preemption import Slurm

Order = FindPreemptible | PreemptMachine | ReturnMachine


class Lending:
    """What the controller's shell has of a lender. `put(event)` tells the machine."""

    def __init__(self, lender: Slurm, put: Callable[[PreemptionEvent], None]) -> None:
        self._lender = lender
        self._put = put
        self._orders: set[asyncio.Task[None]] = set()

    def carry_out(self, order: Order) -> None:
        """Begin with it; the answer is an event like any other."""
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
        """The job has ended: whoever lent a machine gets it back."""
        if self._orders:  # each of its commands has a deadline
            await asyncio.wait(self._orders)
        for order in held:
            detail = (await self._lender.carry_out(order)).detail
            what = f"job {order.lent_job}" if order.lent_job else f"borrowed machine {order.number}"
            if detail:
                say(f"{what} was not released, somebody must do it: {detail}", "error")
            else:
                say(f"{what} is released", "info")
            body = {"about": "borrow_over", "number": order.number, "detail": detail}
            await persist([Persist(kind="note", body=body)])
