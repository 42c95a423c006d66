"""The writer's view of a mirror: which bases and updates to send, and which steps stay reachable."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from torch import Tensor

from keepstep.core.types import Lineage
from keepstep.worker.mirror.attachments import send_attachments
from keepstep.worker.mirror.gradients import FinishedGradients
from keepstep.worker.mirror.layout import MirrorLayout
from keepstep.worker.mirror.rebuild_plans import Findings, LoggedUpdate, RebuildPlan, encode_index
from keepstep.worker.mirror.survey import ShardSurvey
from keepstep.worker.mirror.transport.uplink import Uplink


class RebuildPlanLog:
    """The rebuild plans of one open mirror.

    Attributes:
        offered: The rebuild plans in the index.
        working: Describes the live state, or is None if the mirror holds nothing that does.
        pending: `working` followed by the logged update, which may not have been applied yet.
    """

    def __init__(
        self, uplink: Uplink, findings: Callable[[], Findings], inherited: Iterable[RebuildPlan]
    ) -> None:
        self._uplink = uplink
        self._findings = findings
        self.offered = list(inherited)
        self.working: RebuildPlan | None = None
        self.pending: RebuildPlan | None = None

    def offer(self, rebuild_plan: RebuildPlan) -> None:
        """Add a rebuild plan to the next index, in place of any other for its step."""
        self.withdraw(lambda lineage: lineage.step == rebuild_plan.lineage.step)
        self.offered.append(rebuild_plan)

    def withdraw(self, matches: Callable[[Lineage], bool]) -> None:
        self.offered = [one for one in self.offered if not matches(one.lineage)]

    def send_bases(self, layout: MirrorLayout, survey: ShardSurvey, groups: Iterable[int]) -> None:
        """Send the groups as they are now, and base `working` on them."""
        assert self.working is not None
        keys = {group: self._uplink.put_tensors(survey.base(layout, group)) for group in sorted(groups)}
        self.working = self.working.rebased(keys)

    def send_state(self, state: bytes, digest: str) -> None:
        assert self.working is not None
        self.working = replace(self.working, state=self._uplink.put_bytes(state), digest=digest)

    def send_update(
        self,
        lineage: Lineage,
        gradients: FinishedGradients,
        settings: bytes,
        *,
        replayable: bool,
        attachments: Mapping[str, Tensor],
    ) -> RebuildPlan:
        """Send what backward has not sent of the update that leads to `lineage`, and return `pending`."""
        working = self.working
        assert working is not None
        logged, missing = gradients
        self.pending = None
        self.withdraw(lambda other: other.step > working.lineage.step)  # an earlier attempt
        early = {key for key, _ in logged.values()}
        if missing and self._uplink.has_surplus(self._keys() | early):
            self.publish(early)
        for group, entry in missing.items():
            logged[group] = self._uplink.put_tensors(entry), 1.0
        update = LoggedUpdate(
            working.lineage.step, working.state, self._uplink.put_bytes(settings), logged, replayable
        )
        self.pending = working.followed_by(update, lineage, send_attachments(self._uplink, attachments))
        return self.pending

    def publish(self, keep: Iterable[str] = ()) -> None:
        """Send the index, which also deletes the entries that are no longer needed."""
        self._uplink.publish(
            encode_index(self.offered, self._findings()),
            [one.lineage for one in self.offered],
            self._keys().union(keep),
            complete=self.working is not None and bool(self.working.state),
        )

    def _keys(self) -> set[str]:
        rebuild_plans = (*self.offered, self.working, self.pending)
        return set().union(*(one.keys() for one in rebuild_plans if one is not None))
