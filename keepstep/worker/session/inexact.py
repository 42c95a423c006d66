"""The reasons why a recovery that this worker takes part in must not be reported as bit-exact."""

from __future__ import annotations


class InexactReasons:
    """Reasons that apply to every later recovery, or only to the one in progress."""

    def __init__(self) -> None:
        self._reasons: dict[str, bool] = {}  # reason -> whether it applies to one recovery only

    def mark(self, reason: str, *, once: bool = False) -> None:
        """Add a reason.

        Args:
            reason: Describes the state that could not be restored or verified.
            once: The reason applies only to the recovery in progress.
        """
        self._reasons[reason] = once

    def reasons(self, *, lasting: bool = False) -> list[str]:
        """Return why the current recovery may be inexact; with `lasting`, only reasons that outlast it."""
        return [reason for reason, once in self._reasons.items() if not (once and lasting)]

    def take_reason(self) -> str | None:
        """End the recovery in progress. Returns why it may be inexact, or None."""
        reasons = "; ".join(self._reasons)
        self._reasons = dict.fromkeys(self.reasons(lasting=True), False)
        return reasons or None
