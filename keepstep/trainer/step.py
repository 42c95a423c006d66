"""What the script holds of one step: the block, and the aside before it.

`with step as batch:` swallows an interrupted step, and the loop serves the same batch again. An
exception of the user's own code passes through in a healthy step, and is swallowed in a poisoned
one, where forward and backward run on rubbish.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any, Protocol

from keepstep.errors import StepInterrupted, UsageError
from keepstep.trainer.distributed.interrupt import end_forwards
from keepstep.trainer.distributed.registry import Place


class StepLoop(Protocol):
    """The training loop, as a step and its aside use it. The `leave_` methods return whether to suppress `error`."""

    @property
    def barrier_passed(self) -> bool:
        """Whether the current or most recent block passed its commit barrier."""

    def enter_block(self) -> None: ...

    def leave_block(self, error: BaseException | None) -> bool: ...

    def enter_aside(self, place: Place) -> None: ...

    def leave_aside(self, error: BaseException | None) -> bool: ...


class Step:
    """One iteration. `number`: index of the update under way; `micro`: of the batch within it;
    `index`: of the batch within the training. All of them survive failures, unlike enumerate()."""

    def __init__(self, loop: StepLoop, *, number: int, micro: int, index: int, batch: Any) -> None:
        self.loop = loop
        self.number = number
        self.micro = micro
        self.index = index
        self.batch = batch
        self._entered = False

    def aside(self) -> Aside:
        """For evaluation, reductions for logs and checkpoints, before the block: served again after a
        failure, together with the step."""
        # Behind a committed block nothing is served again: a replacement would never come to its collectives.
        behind = self._entered and self.loop.barrier_passed
        return Aside(self.loop, Place.OUTSIDE if behind else Place.ASIDE)

    def __enter__(self) -> Any:
        if self._entered:
            raise UsageError("`with step:` twice in one iteration: take the next step from run.steps().")
        self._entered = True
        self.loop.enter_block()
        return self.batch

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if isinstance(error, StepInterrupted):
            end_forwards(error)
        return self.loop.leave_block(error)


class Aside:
    """Collectives in here raise while the job recovers; the aside swallows that."""

    def __init__(self, loop: StepLoop, place: Place) -> None:
        self._loop = loop
        self._place = place

    def __enter__(self) -> None:
        self._loop.enter_aside(self._place)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return self._loop.leave_aside(error)
