"""`DataCatchUp`: moves the data sources of a migration's target towards the rank's position, while the rank trains.

In each round, the target restores the rank's newest snapshot like a waypoint, and reads on from where its last round
has ended. The rank gets ahead meanwhile, but by less each time. The final restore continues from the last round, so
the ranks wait only for the rest. `loaders/read_ahead.py` decides whether a source may be continued.

The target is in its sandbox and has not joined the job. So whatever goes wrong here costs time, or this target.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from keepstep import clock
from keepstep.core.text import span
from keepstep.transparent import loaders, sandbox
from keepstep.transparent.capture import CommitPoint
from keepstep.transparent.loaders import read_ahead
from keepstep.transparent.loaders.copies import keeper
from keepstep.transparent.loaders.rereading import MAX_REASON_CHARS
from keepstep.transparent.records import CommitRecord
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.takeover.warmup import WarmUp
from keepstep.worker.process import priority

MIN_REREADING_S = 3.0  # a shorter one is left to the pause
SHORT_ROUND_S = 1.0  # the rank has not got far in such a round
LONG_ROUND_S = 30.0  # the user is told if the rounds get no shorter than this
# A round that takes more of its predecessor's time has not gained on the rank. This bounds all rounds together.
GAINING_SHARE = 0.9
RETRY_PAUSE_S = 0.5
MAX_RETRIES = 20  # while the rank's newest snapshot does not fit this commit point
# A target that waits for others keeps up. A restore leaves some garbage, so a longer wait has fewer rounds.
MIN_PAUSE_S = 10.0
MAX_PAUSE_S = 120.0
PAUSE_SHARE = 0.1


class DataCatchUp:
    """The rounds of one target, at the commit point `point` of its warm-up. Use it on the training thread.

    Args:
        record: The record that has guided the warm-up.
        fetch: Returns the rank's newest record, or None.

    Attributes:
        is_behind: The switch should wait for further rounds.
        due_s: When to call `advance`, by `clock.running_s`.
        failure: Why the ranks will wait for a long rereading all the same, or "".
    """

    def __init__(
        self,
        session: TransparentSession,
        point: CommitPoint,
        warm_up: WarmUp,
        record: CommitRecord,
        fetch: Callable[[], CommitRecord | None],
    ) -> None:
        self._session = session
        self._point = point
        self._warm_up = warm_up
        self._fetch = fetch
        self._last_round_s = math.inf
        self._retries = 0
        self._ready_s = clock.running_s()
        self.failure = ""
        self.is_behind = record.rereading_s >= MIN_REREADING_S
        self.due_s = self._ready_s if self.is_behind else self._ready_s + MIN_PAUSE_S

    def advance(self) -> None:
        """Run one round, if the rank's snapshot calls for one. Raises RestoreError."""
        began_s = clock.running_s()
        record = self._fetch()
        if record is not None and record.rereading_s < MIN_REREADING_S:
            self._rest()
        elif record is None or self._warm_up.obstacles(record.state):
            self._retries += 1
            self.due_s = clock.running_s() + RETRY_PAUSE_S
            if self._retries >= MAX_RETRIES:
                self._rest()
        elif reason := self._read(record):
            self._give_up(reason)
        else:
            self._retries = 0
            round_s = clock.running_s() - began_s
            has_gained = round_s <= GAINING_SHARE * self._last_round_s
            if not has_gained and round_s >= LONG_ROUND_S:
                self.failure = f"its target does not gain on it, and is {span(round_s)} behind"
            if not self.is_behind or not has_gained or round_s < SHORT_ROUND_S:
                self._rest()
            self._last_round_s = round_s

    def _read(self, record: CommitRecord) -> str | None:
        """Read up to the position of `record`, and return why the sources cannot be continued from there, or None."""
        session = self._session
        priority.restore_priority()  # confined to one core, its workers could not gain on the rank's
        keeper.learn(record.buffers)
        self._warm_up.restore_in_place(self._point, record.state)
        known_files = sandbox.files_lost_by_leaving()
        reason = loaders.read_ahead_of_switch(lambda: session.announced is not None or session.released)
        if reason is None and (created := sandbox.files_lost_by_leaving() - known_files):
            read_ahead.discard_held()
            reason = f"its reading has created {min(created)}, which would be lost with the sandbox"
        self._warm_up.capture_again(self._point)
        return reason

    def _rest(self) -> None:
        now_s = clock.running_s()
        if self.is_behind:
            self.is_behind = False
            self._ready_s = now_s
        self._retries = 0
        pause_s = min(max(MIN_PAUSE_S, PAUSE_SHARE * (now_s - self._ready_s)), MAX_PAUSE_S)
        self.due_s = now_s + pause_s

    def _give_up(self, reason: str) -> None:
        self.is_behind = False
        self.due_s = math.inf
        self.failure = reason[:MAX_REASON_CHARS]
