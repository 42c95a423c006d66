"""The script's position in its training loop."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class LoopProgress:
    """Loop state that `Run`, recovery and the exit hooks also use. Only the training thread changes it.

    Attributes:
        resumption_due: The next commit ends an incident and must be reported to the controller.
        rewind_due: The step that the script has just left is invalid and will be retried.
        final_step: The number of committed steps when the loop ended.
        final_barriers: Commit barriers passed after the last step: one ends the loop, and one each `run.finish()`.
    """

    resumption_due: bool = False
    rewind_due: bool = False
    final_step: int = 0
    final_barriers: int = 0
