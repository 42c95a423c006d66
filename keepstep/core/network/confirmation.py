"""Confirm a finding after two consecutive windows, and clear it after two windows without it."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from keepstep.core.network.findings import Component, NetworkFinding

CONFIRM_WINDOWS = 2
CLEAR_WINDOWS = 2
# A finding that nothing supports or refutes, for example because its host has left, expires after this many.
EXPIRE_WINDOWS = 8

Identity = tuple[Component, bool]


def identity(finding: NetworkFinding) -> Identity:
    """Return what makes two findings the same: the component, and whether it is faulty or only slow.

    A fault may alternate between loss and corruption, and a queue between congestion and delay.
    """
    return finding.component, finding.symptom in ("loss", "corruption")


def _continued(finding: NetworkFinding, before: NetworkFinding | None) -> NetworkFinding:
    """Count the window. An alternative that an earlier window has ruled out stays ruled out."""
    if before is None:
        return replace(finding, windows=1)
    remaining = tuple(other for other in finding.alternatives if other in before.alternatives)
    return replace(finding, windows=before.windows + 1, alternatives=remaining)


@dataclass(slots=True)
class _Suspect:
    finding: NetworkFinding
    absent: int = 0
    clean: int = 0


class FindingTracker:
    """Tracks findings over windows. The windows must not share probes, or one accident would count twice."""

    def __init__(self) -> None:
        self._suspects: dict[Identity, _Suspect] = {}

    @property
    def confirmed(self) -> list[NetworkFinding]:
        """The confirmed findings, each with its latest evidence."""
        return [s.finding for s in self._suspects.values() if s.finding.windows >= CONFIRM_WINDOWS]

    @property
    def unconfirmed(self) -> list[NetworkFinding]:
        """The findings that first appeared in the last window."""
        return [s.finding for s in self._suspects.values() if s.finding.windows < CONFIRM_WINDOWS]

    def update(
        self, findings: Iterable[NetworkFinding], undecided: Collection[Identity] = ()
    ) -> list[NetworkFinding]:
        """Record one window and return the confirmed findings.

        Args:
            findings: What the window found. Of several with the same identity, the first counts.
            undecided: Confirmed findings that the window had too few probes to refute.
        """
        suspects: dict[Identity, _Suspect] = {}
        for finding in findings:
            key = identity(finding)
            before = self._suspects[key].finding if key in self._suspects else None
            suspects.setdefault(key, _Suspect(_continued(finding, before)))
        for key, suspect in self._suspects.items():
            if key in suspects or suspect.finding.windows < CONFIRM_WINDOWS:
                continue
            suspect.absent += 1
            suspect.finding = replace(suspect.finding, clearing=True)
            suspect.clean += key not in undecided
            if suspect.clean < CLEAR_WINDOWS and suspect.absent < EXPIRE_WINDOWS:
                suspects[key] = suspect
        self._suspects = suspects
        return self.confirmed
