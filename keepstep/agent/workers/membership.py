"""Tracks the latest generation, past members and fenced workers, without any I/O.

A worker is fenced permanently once it has been a member and no longer is.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import Any

from keepstep.agent.workers.locations import StateLocations
from keepstep.core.actions import Announce, AssignGpus, Release, SetProtected, StandBy
from keepstep.wire.codec import as_json, from_json
from keepstep.wire.deltas import apply_change
from keepstep.wire.messages import AnnounceChange, Fenced

SAVED_WORKERS_PER_RANK = 2  # of other nodes: the current worker, and a migration's source


class AnnouncedMembership:
    """The job membership that the controller has announced to this node."""

    def __init__(self) -> None:
        self.newest: Announce | None = None
        self.certain = True  # False if loaded from a previous agent, whose state may lag behind the workers
        # The generation of the last full restart. Segments and state records from before it are obsolete.
        self.fresh_since = 0
        self.protection: SetProtected | None = None  # the controller resends it to a restarted agent
        self.gpus: AssignGpus | None = None
        self.locations = StateLocations()
        self._standing_by: dict[int, StandBy] = {}
        self._released: set[int] = set()
        self._member_since: dict[int, int] = {}
        self._rank_history: dict[int, dict[int, int]] = {}
        self._missed_until = -1  # the latest generation that this node missed

    @property
    def generation(self) -> int | None:
        """The number of the latest generation."""
        return None if self.newest is None else self.newest.generation.number

    def expand(self, message: Announce | AnnounceChange) -> Announce:
        """Expand a delta into a full announcement. Raises WireError if it does not apply to the known one."""
        return apply_change(self.newest, message) if isinstance(message, AnnounceChange) else message

    def accept(self, announce: Announce) -> bool:
        """Apply an announcement, including a repeated one. Return False if a newer one is known."""
        generation = announce.generation
        if self.newest is not None and generation.number < self.newest.generation.number:
            return False
        if self.newest is None or generation.number > self.newest.generation.number + 1:
            self._missed_until = generation.number - 1
        self.newest, self.certain = announce, True
        fresh_since = generation.number if generation.fresh else announce.fresh_since
        if fresh_since > self.fresh_since:
            self.fresh_since = fresh_since
            self._rank_history.clear()
            self.locations = StateLocations()
        self.locations.note(announce)
        for rank, worker in enumerate(generation.ranks):
            history = self._rank_history.setdefault(rank, {})
            history.pop(worker, None)  # keeps the most recent worker last
            history[worker] = generation.number
        for worker in generation.members:
            self._member_since.setdefault(worker, generation.number)
        return True

    def stand_by(self, action: StandBy) -> None:
        self._standing_by[action.worker] = action

    def release(self, worker: int) -> None:
        self._released.add(worker)

    def released(self, worker: int) -> bool:
        return worker in self._released

    def exit_expected(self, worker: int) -> bool:
        """Return whether a worker is expected to exit because it was released or fenced."""
        return worker in self._released or self.why_fenced(worker) is not None

    def standing_by(self, worker: int) -> bool:
        """Return whether a worker was made a spare and has not been promoted since."""
        return worker in self._standing_by and worker not in self._member_since

    def rank_of(self, worker: int) -> int | None:
        """Return a worker's rank in the latest generation."""
        return None if self.newest is None else self.newest.generation.rank_of(worker)

    def has_been_member(self, worker: int) -> bool:
        return worker in self._member_since

    def why_fenced(self, worker: int) -> str | None:
        """Return why a worker is fenced, or None if it is not."""
        if self.newest is None or worker not in self._member_since:
            return None
        generation = self.newest.generation
        if worker in generation.members:
            return None
        return f"worker {worker} is not a member of generation {generation.number}: {self.newest.reason}"

    def announcement_for(self, worker: int) -> Announce | Fenced | None:
        """Return the latest announcement, Fenced for a fenced worker, or None before the first generation."""
        reason = self.why_fenced(worker)
        return self.newest if reason is None else Fenced(reason=reason)

    def missed_messages(self, worker: int) -> list[Announce | Fenced | StandBy | Release | SetProtected]:
        """Return the messages that a worker missed before it connected, in order."""
        missed: list[Announce | Fenced | StandBy | Release | SetProtected] = []
        if self.protection is not None:
            missed.append(self.protection)
        if self.standing_by(worker):
            missed.append(self._standing_by[worker])
        if (message := self.announcement_for(worker)) is not None:
            missed.append(message)
        if worker in self._released:
            missed.append(Release(workers=(worker,)))
        return missed

    def rank_history(self, rank: int) -> list[int]:
        """Return the workers that have run a rank since the last full restart, most recent first."""
        found = self._rank_history.get(rank, {})
        return sorted(found, key=lambda worker: found[worker], reverse=True)

    def last_generation(self, rank: int, worker: int) -> int:
        """Return the latest generation since the last full restart in which a worker ran a rank, or -1."""
        return self._rank_history.get(rank, {}).get(worker, -1)

    def generation_of(self, rank: int, worker: int, claimed: int) -> int:
        """Return the latest generation in which a worker ran a rank, or -1 if none is known.

        The worker's `claimed` generation is trusted only if this node missed it, not if it is yet to be
        announced.
        """
        known = self.last_generation(rank, worker)
        return claimed if known < 0 and claimed <= self._missed_until else known

    def may_report_for(self, worker: int, rank: int) -> bool:
        """Return whether a worker runs or ran a rank. Assumes that it does while the membership is uncertain."""
        own = self.rank_of(worker)
        if own is None:
            return self.newest is None or not self.certain or self.last_generation(rank, worker) >= 0
        return own == rank

    def is_original_member(self, worker: int) -> bool:
        """Return whether a worker has been a member since the last full restart."""
        return self._member_since.get(worker) == self.fresh_since

    def ranks_run(self, worker: int) -> list[int]:
        """Return the ranks that a worker has run since the last full restart."""
        return [rank for rank, workers in self._rank_history.items() if worker in workers]

    def forget(self, worker: int) -> None:
        """Remove a dead worker from the rank history once its segment is deleted."""
        for workers in self._rank_history.values():
            workers.pop(worker, None)

    # ---- persistence across agent restarts ----

    def to_state(self, local_workers: Set[int] = frozenset()) -> dict[str, Any]:
        """Return the state as JSON values.

        Every recovery may give every rank a new worker. The next agent holds no records of other nodes' earlier
        workers, so it only needs to know that they are fenced.
        """
        histories = {
            rank: dict(list(workers.items())[-SAVED_WORKERS_PER_RANK:])
            if workers.keys().isdisjoint(local_workers)
            else workers
            for rank, workers in self._rank_history.items()
        }
        listed = self._member_since.keys() & set(local_workers).union(*histories.values())
        return {
            "newest": None if self.newest is None else as_json(self.newest),
            "fresh_since": self.fresh_since,
            "missed_until": self._missed_until,
            "standing_by": [as_json(action) for action in self._standing_by.values()],
            "gpus": None if self.gpus is None else as_json(self.gpus),
            "released": sorted(self._released),
            "member_since": [[worker, self._member_since[worker]] for worker in listed],
            "earlier_members": _ranges(self._member_since.keys() - listed),
            "locations": self.locations.to_state(),
            "players": [[rank, list(workers.items())] for rank, workers in histories.items()],
        }

    def load(self, state: dict[str, Any]) -> None:
        """Load the result of `to_state`. Raises ValueError, KeyError, TypeError or WireError if it is
        malformed.
        """
        newest = None if state["newest"] is None else from_json(state["newest"])
        if newest is not None and not isinstance(newest, Announce):
            raise ValueError("the saved generation is not an Announce message")
        self.newest, self.certain = newest, False
        if newest is not None:
            self.locations.load(newest, state.get("locations"))
        self.fresh_since = int(state["fresh_since"])
        self._missed_until = int(state.get("missed_until", -1))
        self._standing_by = {action.worker: action for action in map(from_json, state["standing_by"])}
        self.gpus = from_json(state["gpus"]) if state.get("gpus") else None
        self._released = set(state["released"])
        self._member_since = {int(worker): int(since) for worker, since in state["member_since"]}
        for start, end in state.get("earlier_members", ()):
            self._member_since.update(dict.fromkeys(range(start, end), -1))
        self._rank_history = {
            int(rank): {int(w): int(g) for w, g in rank_history} for rank, rank_history in state["players"]
        }


def _ranges(numbers: Iterable[int]) -> list[list[int]]:
    """Return the start and the exclusive end of each run of consecutive numbers."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and runs[-1][1] == number:
            runs[-1][1] += 1
        else:
            runs.append([number, number + 1])
    return runs
