"""What a worker knows against a recovery that it takes part in: why it is not bit-exact, and why it is wrong."""

from __future__ import annotations

from typing import NamedTuple

from keepstep.core.causes import RecoveryFault


class WrongRecovery(NamedTuple):
    """Evidence that the restored training state or data differs from the lost rank's."""

    fault: RecoveryFault
    reason: str


class InexactReasons:
    """Reasons that apply to every later recovery, or only to the one in progress.

    Attributes:
        wrong: Why the job must not go on with the recovery in progress.
        other_batches: The checksums of batches that a restored loader has read again, with another result than the lost
            rank's. Only a further worker can show whether the loader is random, or its position wrong.
    """

    def __init__(self) -> None:
        self._reasons: dict[str, bool] = {}  # reason -> whether it applies to one recovery only
        self.wrong: WrongRecovery | None = None
        self.other_batches: list[int] = []

    def mark(self, reason: str, *, once: bool = False) -> None:
        """Add a reason that withholds the bit-exact label, but is not known to change the training.

        Args:
            reason: Describes the state that could not be restored or verified.
            once: The reason applies only to the recovery in progress.
        """
        self._reasons[reason] = once

    def mark_wrong(self, reason: str, fault: RecoveryFault = RecoveryFault.LOST_STATE) -> None:
        """Have the recovery in progress fail at its next `fail_if_wrong`."""
        self.mark(reason, once=True)
        if (earlier := self.wrong) is not None:
            # No rollback makes up for hidden state, whatever else is wrong.
            fault = earlier.fault if earlier.fault is RecoveryFault.HIDDEN_STATE else fault
            reason = earlier.reason if reason in earlier.reason else f"{earlier.reason}; {reason}"
        self.wrong = WrongRecovery(fault, reason)

    def reasons(self, *, lasting: bool = False) -> list[str]:
        """Return why the current recovery may be inexact; with `lasting`, only reasons that outlast it."""
        return [reason for reason, once in self._reasons.items() if not (once and lasting)]

    def take_reason(self) -> str | None:
        """End the recovery in progress. Returns why it may be inexact, or None."""
        reasons = "; ".join(self._reasons)
        self._reasons = dict.fromkeys(self.reasons(lasting=True), False)
        self.wrong = None
        self.other_batches = []
        return reasons or None
