"""Digests of a rank's state, at its end and (when asked) after every step, for whoever compares runs."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from keepstep.trainer.loop.reports import Reports
from keepstep.trainer.state import fingerprint, stateful

if TYPE_CHECKING:
    from keepstep.trainer.runtime.session import Session


class Proof:
    """Writes digests beside the reports, when KEEPSTEP_FINGERPRINT asks for them (1, or "steps")."""

    def __init__(self, session: Session, reports: Reports) -> None:
        self._session = session
        self._reports = reports
        self._mode = os.environ.get("KEEPSTEP_FINGERPRINT", "")

    def after_commit(self) -> None:
        """The state after each commit, in mode "steps"."""
        if self._mode == "steps":
            self._write("fingerprint", self._session.machine.step_count - 1)

    def at_end(self, step: int) -> None:
        """The final state, after `step` steps."""
        if self._mode:
            self._write("final", step)

    def _write(self, kind: str, step: int) -> None:
        """One line with the digest of every tensor, and one over all of them."""
        rank = self._session.rank
        assert rank is not None
        protected = self._session.protected
        counters = {name: value for name, value in protected.others.items() if stateful.is_counter(value)}
        tensors = fingerprint.digests(protected.tensors() | counters)
        digest = fingerprint.combined(tensors)
        self._reports.write(rank, {kind: True, "step": step, "digest": digest, "tensors": tensors})
