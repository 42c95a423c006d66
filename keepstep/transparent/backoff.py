"""Spares a job the cost of snapshots while none of its ranks could be recovered."""

from __future__ import annotations

from keepstep.errors import ProtectionError
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.session.session import Session

# The periods are powers of two, so that ranks with different ones still capture together.
MIN_PERIOD_STEPS, MAX_PERIOD_STEPS, CAPTURES_PER_PERIOD = 8, 256, 3
_FAILING_RANKS = "failing-ranks"


class CaptureBackoff:
    """Lets a rank skip captures, apart from ever rarer attempts. As long as any rank is protected, it may need this one."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._passed_step = 0
        self._counted_in: AgentStore | None = None

    def may_skip(self, step: int) -> bool:
        """Call at each commit point, before its capture."""
        store = self._session.store
        if not self._session.checks.failed_last:
            self._passed_step = step
        period = min(MAX_PERIOD_STEPS, 1 << (step - self._passed_step).bit_length() >> 1)
        is_failing, was_counted = period >= MIN_PERIOD_STEPS, store is self._counted_in
        if store is None or not (is_failing or was_counted):
            return False
        self._counted_in = store if is_failing else None
        try:
            # A rank is protected again after ten successes, so the others have long resumed by then.
            failing_ranks = store.add(_FAILING_RANKS, is_failing - was_counted)
        except (ProtectionError, TimeoutError):  # a recovery has begun
            return False
        return (
            is_failing and failing_ranks == self._session.world_size and step % period >= CAPTURES_PER_PERIOD
        )
