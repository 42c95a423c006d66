"""Digests of a rank's state for comparing runs: at the end, and optionally after every step."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from keepstep.model_aware.state import stateful
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.tensors import fingerprint

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession


class DigestWriter:
    """Writes digests to the reports if KEEPSTEP_FINGERPRINT is set (to 1 or "steps")."""

    def __init__(self, session: ModelAwareSession, reports: ReportWriter) -> None:
        self._session = session
        self._reports = reports
        self._mode = os.environ.get("KEEPSTEP_FINGERPRINT", "")

    def after_commit(self) -> None:
        """Write the digest of the committed step, in mode "steps"."""
        if self._mode == "steps":
            self._write("fingerprint", self._session.machine.step_count - 1)

    def at_end(self, step: int) -> None:
        """Write the digest of the final state, after `step` steps."""
        if self._mode:
            self._write("final", step)

    def _write(self, kind: str, step: int) -> None:
        """Write one line with a digest per tensor and a combined digest."""
        rank = self._session.rank
        assert rank is not None
        protected = self._session.protected
        counters = {name: value for name, value in protected.others.items() if stateful.is_counter(value)}
        tensors = fingerprint.digests(protected.tensors() | counters)
        digest = fingerprint.combine_digests(tensors)
        self._reports.write(rank, {kind: True, "step": step, "digest": digest, "tensors": tensors})
