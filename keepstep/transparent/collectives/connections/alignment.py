"""Detect ranks that do not reach their commit points together, as with uneven inputs or an early exit.

A rank at a commit point issues nothing until all ranks have arrived. So a peer that has issued more entries
on a shared channel can never arrive. After a long wait, the first publishes its counts in the store and the
second compares them with its own. A rank that is merely slow is never mistaken for either.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple

from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.connections.link import GenerationGroups, poll_scale
from keepstep.transparent.collectives.groups import GroupTable
from keepstep.transparent.collectives.operations.log import CollectiveLog

FIRST_CHECK_S, MAX_INTERVAL_S = 1.0, 10.0
_MISALIGNED = "misaligned"
_MISSING = b"?"


def was_found_misaligned(link: GenerationGroups) -> bool:
    """Return whether some rank has found the job misaligned. Store errors propagate."""
    return link.store.check([_MISALIGNED])


def declare_misaligned(link: GenerationGroups) -> None:
    """End the commit barriers of all ranks. Store errors propagate."""
    link.store.set(_MISALIGNED, "1")


class _Position(NamedTuple):
    """Where this rank is. `oldest` has the first pending entry of each channel that has one."""

    link: GenerationGroups
    barriers: int
    at_commit_point: bool
    oldest: Mapping[str, int]


class AlignmentCheck:
    """Call `is_misaligned` a few times a second. It uses the store only during a long wait.

    Attributes:
        at_commit_point: The training thread waits for its collectives, or at the commit barrier.
        is_exiting: That barrier is the one at exit.
        is_task_ahead: A peer has reached the commit point without a collective that a thread pool task waits in.
            That is no misalignment: the peer's task may issue it in a later segment.
    """

    def __init__(self, log: CollectiveLog, table: GroupTable) -> None:
        self._log = log
        self._table = table
        self.at_commit_point = self.is_exiting = self.is_task_ahead = False
        self._position: _Position | None = None
        self._since_s = self._due_s = 0.0
        self._is_published = False

    def is_misaligned(self, link: GenerationGroups) -> bool:
        """Return whether some rank has found the job misaligned. Store errors propagate."""
        now_s, scale = time.monotonic(), poll_scale(len(link.generation.ranks))
        with self._log.lock:
            known = self._log.channels.values()
            oldest = {one.name: one.completed for one in known if one.completed < one.issued}
            oldest.update(self._log.unlogged)  # these may be pending too
            position = _Position(link, link.barriers, self.at_commit_point, oldest)
            if position != self._position:
                self._position, self._is_published = position, False
                self._since_s, self._due_s = now_s, now_s + scale * FIRST_CHECK_S
            if now_s < self._due_s or not (position.at_commit_point or oldest):
                return False
            issued = self._log.unlogged + Counter({one.name: one.issued for one in known})
            of_tasks = {channel.name for channel in known if channel.next_pending() in self._log.task_entries}
            # A future's callback may issue more entries.
            is_final = not any(entry.work and entry.work.has_future for one in known for entry in one.entries)
        self._due_s = now_s + scale * min(MAX_INTERVAL_S, (now_s - self._since_s) / 4)
        if position.at_commit_point and is_final and not self._is_published:
            self._publish(link, position.barriers, issued, of_tasks)
            self._is_published = True
        ahead = {name for name in oldest if self._is_ahead(link, position.barriers, name, issued[name])}
        if ahead & of_tasks:
            self.is_task_ahead = True
        if ahead - of_tasks or self._others_exit(position):
            declare_misaligned(link)
            return True
        return was_found_misaligned(link)

    def _others_exit(self, position: _Position) -> bool:
        """Return whether this rank is at a step's barrier, and another at the one at exit."""
        link = position.link
        if not position.at_commit_point or self.is_exiting or not link.store.check([link.exit_key]):
            return False
        return link.barriers == position.barriers and not self.is_exiting

    def _publish(
        self, link: GenerationGroups, barriers: int, issued: Mapping[str, int], of_tasks: set[str]
    ) -> None:
        """Keys are reused, so that a job with many long waits does not fill the store.

        The channels `of_tasks` are left out, because a task goes on once its collective is complete.
        """
        messages = {name: count for name, count in issued.items() if channels.is_message_channel(name)}
        link.store.set(f"waiting/{link.rank}", json.dumps([barriers, messages]))
        for key, spec in self._table.specs.items():
            for transport in channels.TRANSPORTS[: 1 + spec.uses_nccl]:
                name = f"{key}/{transport}"
                if name in of_tasks:
                    continue
                # The latest barrier and the lowest count win.
                own = [barriers, -issued.get(name, 0)]
                seen = b""
                while not seen or json.loads(seen) < own:
                    seen = link.store.compare_set(f"waiting/{channels.digest(name)}", seen, json.dumps(own))

    def _is_ahead(self, link: GenerationGroups, barriers: int, name: str, issued: int) -> bool:
        """Return whether a member of the channel waits at this segment's commit point with fewer entries."""
        if not channels.is_message_channel(name):
            found = _peek(link, f"waiting/{channels.digest(name)}")
            return found is not None and found[0] == barriers and issued > -found[1]
        for rank in channels.members(name):
            found = None if rank == link.rank else _peek(link, f"waiting/{rank}")
            if found is not None and found[0] == barriers and issued > found[1].get(name, 0):
                return True
        return False


def _peek(link: GenerationGroups, key: str) -> Any:
    """Read a key without waiting for it: `compare_set` returns the expected value for a missing one."""
    data = link.store.compare_set(key, _MISSING, _MISSING)
    return None if data == _MISSING else json.loads(data)
