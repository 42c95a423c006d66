"""The interface between the transparent worker and its process groups."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from keepstep.core.types import Generation
from keepstep.trainer.runtime.session import Session
from keepstep.transparent.problems import Problem


class Collectives:
    """This process's groups and its collective log. Create it before the script can create a group.

    Attributes:
        misaligned: The ranks reach different numbers of commit points, so barriers must not be used again.
        on_diverged: Called on any thread if this replacement's collectives differ from the lost rank's.
    """

    def __init__(self, session: Session) -> None:
        self.misaligned = False
        self.on_diverged: Callable[[str], None] = session.terminate

    def init_process_group(
        self, original: Callable[..., None], backend: str | None, rank: int, **script_options: Any
    ) -> None:
        """Create the default group. May be called again after `dist.destroy_process_group()`.

        In a fresh generation, call `open_fabric`, `rendezvous` and `connect` first. In a warm-up, set
        `session.groups.solo` first. `script_options` are the script's other arguments, by name.
        """

    def take_results(self) -> bytes:
        """Return the small results of the current segment, for a warm-up. Call before `commit`."""
        raise NotImplementedError

    def load_results(self, data: bytes) -> None:
        """Answer the warm-up's next segment from `data`, which may be empty. Call once per segment."""

    def state(self) -> bytes:
        """Return DDP's bucket layouts and the numbering of groups. The same object while unchanged."""
        raise NotImplementedError

    def load_state(self, data: bytes) -> None:
        """Take on the result of `state`, after each restore and on the training thread."""

    def go_live(self) -> None:
        """End the warm-up, and clear `session.groups.solo`. May come before or after `start_replay`."""

    def disconnect(self) -> None:
        """Poison the groups, abort the fabric and drop the inner groups. Safe to call at any time."""

    def connect(self, generation: Generation) -> None:
        """Connect the world group, after `rendezvous`. Other groups connect at their first use.

        The caller clears `session.groups.poisoned` afterwards, as in model-aware mode. In a fresh
        generation, collectives then run without `agree` and `start_replay`.
        """

    def agree(self, generation: Generation, target_step: int, *, keeps: bool) -> Any:
        """Exchange the states of all logs, and return the `ReplayPlan`. Only ranks call this, not donors.

        A rank that rolls passes `keeps=False`. Its `commit` may come before or after `start_replay`.
        """

    def start_replay(self, plan: Any) -> None:
        """Start replaying in the background, and let pending collectives continue. Does not block."""

    def wait_idle(self) -> bool:
        """Wait until all collectives are complete, across recoveries. Return False if `misaligned`."""
        raise NotImplementedError

    def barrier(self, pending: int, *, final: bool = False) -> int | None:
        """Run the commit barrier, and return the largest `pending`.

        Returns None after a failure, which has been reported, or if `misaligned`. Pass `final` at exit:
        such a barrier never pairs with that of a step.
        """

    def commit(self) -> None:
        """Drop the log, after the barrier was passed or when the rank rolls."""

    def stop_logging(self) -> None:
        """Stop for good: failures raise as in stock PyTorch."""

    def problems(self) -> tuple[Problem, ...]:
        """Return why the current segment could not be replayed."""
        return ()
