"""One iteration of the training loop: the `with step` block and the aside before it.

`with step as batch:` suppresses the interruption of a step, and the loop retries the same batch. An exception
from user code propagates in a healthy step. It is suppressed in an aborted step, where forward and backward
run on invalid data.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any, Protocol

from keepstep.errors import StepInterrupted, UsageError
from keepstep.model_aware.collectives.interrupt import run_always_call_hooks
from keepstep.worker.groups.status import ScriptPlace


class StepLoop(Protocol):
    """The training loop, as a step and its aside use it. The `leave_` methods return whether to suppress `error`."""

    @property
    def barrier_passed(self) -> bool:
        """Whether the current or most recent block passed its commit barrier."""

    def enter_block(self) -> None: ...

    def leave_block(self, error: BaseException | None) -> bool: ...

    def enter_aside(self, place: ScriptPlace) -> None: ...

    def leave_aside(self, error: BaseException | None) -> bool: ...


class Step:
    """One iteration of the training loop, yielded by `Run.steps`.

    Enter it once, as `with step as batch:`, around the forward pass, the backward pass and
    `optimizer.step()`. A block without `optimizer.step()` is a micro-batch of the next update. If a rank
    fails before the update, the block ends early without an exception, and every batch since the last update
    is retried.

    Unlike a counter from `enumerate`, the counters below stay correct after a failure.

    Attributes:
        number: Zero-based index of the current optimizer update.
        micro: Zero-based index of the batch within that update.
        index: Zero-based index of the batch within the whole run.
        batch: The batch that `with step` returns, or `None` in a loop without a loader.

    Example:
        ```python
        for step in run.steps(loader, epochs=3):
            with step as batch:
                (model(batch).mean() / 4).backward()
                if step.micro == 3:  # accumulate four batches per update
                    optimizer.step()
                    optimizer.zero_grad()
        ```
    """

    def __init__(self, loop: StepLoop, *, number: int, micro: int, index: int, batch: Any) -> None:
        self.loop = loop
        self.number = number
        self.micro = micro
        self.index = index
        self.batch = batch
        self._entered = False

    def aside(self) -> Aside:
        """Return a context manager for evaluation, logging and checkpoints.

        Place it before the `with step` block. Code in it may run collectives. If a rank fails, the aside ends
        early without an exception and the whole iteration is retried, so the code must be safe to repeat.
        Asides also run during a warm-up, which changes no file. Guard other effects with `run.live`.

        Returns:
            A context manager that yields nothing.

        Raises:
            UsageError: On entry, if the aside is inside the `with step` block.

        Example:
            ```python
            for step in run.steps(loader, epochs=3):
                with step.aside():
                    if step.number % 500 == 0:
                        accuracy = evaluate(model)
                        if run.rank == 0 and run.live:
                            print(step.number, accuracy)
                with step as batch:
                    ...
            ```
        """
        # Code after a committed block is never retried, so a replacement would not join its collectives.
        after_commit = self._entered and self.loop.barrier_passed
        return Aside(self.loop, ScriptPlace.OUTSIDE if after_commit else ScriptPlace.ASIDE)

    def __enter__(self) -> Any:
        """Begin the block.

        Returns:
            The batch, or `None` in a loop without a loader.

        Raises:
            UsageError: If this step was already entered, or another block is open.
        """
        if self._entered:
            raise UsageError(
                "`with step:` was entered twice in one iteration. Take the next step from run.steps()."
            )
        self._entered = True
        self.loop.enter_block()
        return self.batch

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if isinstance(error, StepInterrupted):
            run_always_call_hooks(error)
        return self.loop.leave_block(error)


class Aside:
    """The context manager of `Step.aside`. It suppresses errors that a recovery causes in collectives."""

    def __init__(self, loop: StepLoop, place: ScriptPlace) -> None:
        self._loop = loop
        self._place = place

    def __enter__(self) -> None:
        self._loop.enter_aside(self._place)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return self._loop.leave_aside(error)
