"""`CombinedExchange`: all members send a report, and the first member computes the result for all.

If each member read all reports, the work and the traffic would grow with the square of the ranks.

Nobody takes over from the first member, because a generation needs all its members anyway. Its death brings a newer
generation, which aborts the others' requests, and its hang makes them time out. A late result stays under the keys of
its own generation. `tests/model/combiner.py` checks this.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from keepstep.worker.groups.store import AgentStore, OwnPart


class CombinedResult(NamedTuple):
    """The part of a result that all members read, and each member's own part."""

    shared: bytes
    by_member: Sequence[bytes] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CombinedExchange:
    """The side of member `index` in one exchange among `count` members. All must call the same method, once.

    Store errors propagate. The errors of `merge` reach only the first member, which must fail the generation.
    """

    store: AgentStore
    prefix: str
    index: int
    count: int
    timeout_s: float

    def combine(self, report: bytes, merge: Callable[[Sequence[bytes]], bytes]) -> bytes:
        """Return the result of `merge` for the reports of all members, in their order."""
        (shared,) = self._run(report, lambda reports: CombinedResult(merge(reports)), [self._key("all")])
        return zlib.decompress(shared)

    def combine_for_each(
        self, report: bytes, merge: Callable[[Sequence[bytes]], CombinedResult]
    ) -> tuple[bytes, bytes]:
        """Like `combine`, but return the shared part of the result and this member's own."""
        shared, own = self._run(report, merge, [self._key("all"), self._key(self.index)])
        return zlib.decompress(shared), own

    def _key(self, reader: int | str) -> str:
        return f"{self.prefix}result/{reader}"

    def _run(
        self, report: bytes, merge: Callable[[Sequence[bytes]], CombinedResult], keys: Sequence[str]
    ) -> Sequence[bytes]:
        own = OwnPart(f"{self.prefix}{self.index}", report)
        if self.index > 0:
            return self._await_result(own, keys)
        result = merge(self.store.gather(self.prefix, self.count, self.timeout_s, own=own))
        values = {self._key("all"): zlib.compress(result.shared)}
        values.update((self._key(index), part) for index, part in enumerate(result.by_member))
        self.store.set_all(values)  # before it acts on the result, which may make it exit
        return [values[key] for key in keys]

    def _await_result(self, own: OwnPart, keys: Sequence[str]) -> Sequence[bytes]:
        try:
            return self.store.set_and_get(own, keys, self.timeout_s)
        except TimeoutError:
            missing = self.store.first_missing(self.prefix, self.count)
        cause = (
            "member 0 has not combined the reports"
            if missing is None
            else f"member {missing} has not reported"
        )
        raise TimeoutError(f"exchange {self.prefix}: timed out after {self.timeout_s:.1f} s: {cause}")
