"""Check that the ranks of a replica set have equal digests after the same step."""

from __future__ import annotations

from collections import OrderedDict

from keepstep.core.events import FingerprintTaken

KEPT_STEPS = 8


class FingerprintHistory:
    """The digests of the last KEPT_STEPS steps."""

    def __init__(self) -> None:
        self._seen: OrderedDict[int, dict[str, FingerprintTaken]] = OrderedDict()
        self._reported: set[tuple[int, str]] = set()

    def disagreement(self, event: FingerprintTaken) -> FingerprintTaken | None:
        """Return an earlier, different digest of the same shard and step, at most once per step and shard."""
        of_step = self._seen.setdefault(event.step, {})
        while len(self._seen) > KEPT_STEPS:
            oldest = min(self._seen)
            del self._seen[oldest]
            self._reported = {key for key in self._reported if key[0] != oldest}
        first = of_step.setdefault(event.shard, event)
        if first.digest == event.digest or (event.step, event.shard) in self._reported:
            return None
        self._reported.add((event.step, event.shard))
        return first
