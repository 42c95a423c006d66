"""The controller's record of mirrors. The rules that use it are in `keepstep.core.job.protection.mirrors`."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from keepstep.core.events import MirrorChanged
from keepstep.core.overhead import OverheadTimed

ABOUT = "mirrors"  # `about` value of the ledger note that stores changed mirrors


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorState:
    """The mirror of a rank that should have one. The other fields are as in `events.MirrorChanged`.

    Attributes:
        node: The assigned node, or empty if no node can hold it.
        refused_by: The nodes that had too little memory for it.
        shared_with: The rank's replicas, if they are rebuilt from this mirror too.
    """

    node: str = ""
    covered_on: str = ""
    failure: str = ""
    reason: str = ""
    refused_by: tuple[str, ...] = ()
    memory_bytes: int = 0
    step_bytes: int = 0
    interval: int = 0
    required: bool = False
    shared_with: tuple[int, ...] = ()

    @property
    def is_optional(self) -> bool:
        """Whether it is needed only if all replicas fail together."""
        return bool(self.shared_with) and not self.required


class MoveProgress(NamedTuple):
    """The number of mirrors that are moving, and since when."""

    moving: int
    step: int
    at_s: float


@dataclass(slots=True, kw_only=True)
class MirrorLocality:
    """The mirrors that `auto` has taken off the network. The ledger omits what workers report again.

    Attributes:
        local: The ranks whose mirrors belong on their own nodes, until `retry_s`.
        unproven: Those whose move has yet to make the steps faster than `network_step_s`.
        returning: The ranks that try the network again.
        delay_percent: How much longer the network made a step.
        retries: How often the interval between attempts has doubled.
        stay_until_s: After a move that failed or did not help, no mirror leaves the network before this time.
        now_s: The time of the last event. Before the first it is None, and those two times count from 0.
        slow: Rank -> its report of a slow network. There have been some since `slow_since_s`.
        due_s: Until then, further reports are gathered.
        has_news: Whether one has arrived since the last warning was considered.
        quiet_s: Until then, a save may explain those reports.
        measured: The `unproven` ranks that have timed their steps. The last has found `local_step_s`.
    """

    local: set[int] = field(default_factory=set)
    unproven: set[int] = field(default_factory=set)
    returning: set[int] = field(default_factory=set)
    delay_percent: int = 0
    network_step_s: float = 0.0
    retries: int = 0
    retry_s: float = 0.0
    stay_until_s: float = 0.0
    now_s: float | None = None
    slow: dict[int, MirrorChanged] = field(default_factory=dict)
    slow_since_s: float = 0.0
    due_s: float | None = None
    has_news: bool = False
    quiet_s: float = 0.0
    measured: set[int] = field(default_factory=set)
    local_step_s: float = 0.0
    progress: MoveProgress | None = None

    @property
    def retry_in_s(self) -> float:
        return self.retry_s - (self.now_s or 0.0)

    def set_time(self, now_s: float) -> None:
        """Note the time. A new controller has another clock, so the ledger's intervals start over."""
        if self.now_s is None:
            self.retry_s += now_s
            self.stay_until_s += now_s
        self.now_s = now_s

    def forget(self, rank: int) -> None:
        """Expect no further report from a rank that has no mirror."""
        self.slow.pop(rank, None)
        for ranks in (self.unproven, self.measured, self.returning):
            ranks.discard(rank)

    def end_comparison(self) -> None:
        self.unproven.clear()
        self.measured.clear()

    def after_restart(self, world_size: int) -> MirrorLocality:
        """Return the decisions without the reports. New workers find the same network."""
        kept = self.from_note(self.note())
        for ranks in (kept.local, kept.unproven, kept.returning):
            ranks.intersection_update(range(world_size))
        return kept

    def status(self) -> dict[str, int] | None:
        """Return as JSON data why mirrors are local and for how long, or None if `auto` has moved none."""
        if not self.local:
            return None
        return {"delay_percent": self.delay_percent, "retry_in_s": max(round(self.retry_in_s), 0)}

    def note(self) -> dict[str, Any]:
        """Return the decisions as a ledger note."""
        return {
            "about": "mirror_locality",
            "local": sorted(self.local),
            "unproven": sorted(self.unproven),
            "returning": sorted(self.returning),
            "delay_percent": self.delay_percent,
            "network_step_s": self.network_step_s,
            "retries": self.retries,
            "retry_in_s": self.retry_in_s,
            "stay_for_s": self.stay_until_s - (self.now_s or 0.0),
        }

    @staticmethod
    def from_note(body: Mapping[str, Any]) -> MirrorLocality:
        return MirrorLocality(
            local=set(body["local"]),
            unproven=set(body["unproven"]),
            returning=set(body["returning"]),
            delay_percent=body["delay_percent"],
            network_step_s=body["network_step_s"],
            retries=body["retries"],
            retry_s=body["retry_in_s"],
            stay_until_s=body["stay_for_s"],
        )


class SharingStage(enum.StrEnum):
    """How far `auto` has reduced the shared mirrors because of their cost."""

    KEPT = "kept"
    LOCAL = "local"
    GIVEN_UP = "given_up"


@dataclass(slots=True, kw_only=True)
class MirrorSharing:
    """The replica sets that share a mirror, and its cost. The ledger omits what is found or measured again.

    Attributes:
        owners: The first rank of each replica set that is within one NVLink domain, even if its mirror is given up.
        stage: It returns to KEPT at `retry_s`.
        overhead: What the mirrors added to the steps before the last reduction.
        attempt_cost_s: The time that they took in the windows that led to this stage.
        retries: How often the interval between attempts has doubled.
        now_s: The time of the last event.
        costly_windows: The latest windows, if the mirrors were too costly in all that ended since `costly_since_s`.
        has_warned: Whether the log says that costly mirrors are kept.
    """

    owners: set[int] = field(default_factory=set)
    stage: SharingStage = SharingStage.KEPT
    overhead: float = 0.0
    attempt_cost_s: float = 0.0
    retries: int = 0
    retry_s: float = 0.0
    now_s: float = 0.0
    costly_windows: list[OverheadTimed] = field(default_factory=list)
    costly_since_s: float = 0.0
    has_warned: bool = False

    def after_restart(self) -> MirrorSharing:
        """Return the decisions without the sets and the measurements. New workers pay the same cost."""
        return self.from_note(self.note(), clock_shift_s=0.0)

    def note(self) -> dict[str, Any]:
        """Return the decisions as a ledger note."""
        return {
            "about": "mirror_sharing",
            "stage": self.stage.value,
            "overhead": self.overhead,
            "attempt_cost_s": self.attempt_cost_s,
            "retries": self.retries,
            "retry_at_s": self.retry_s,
        }

    @staticmethod
    def from_note(body: Mapping[str, Any], clock_shift_s: float) -> MirrorSharing:
        return MirrorSharing(
            stage=SharingStage(body["stage"]),
            overhead=body["overhead"],
            attempt_cost_s=body["attempt_cost_s"],
            retries=body["retries"],
            retry_s=body["retry_at_s"] + clock_shift_s,
        )


@dataclass(slots=True)
class Mirrors:
    """All mirrors of a job, with indexes that keep each event's cost independent of the job's size.

    Attributes:
        uncovered: The ranks in `by_rank` whose last committed step no mirror reaches.
        former_nodes: Rank -> the node whose copy covers it, if that is not the assigned node.
        unreachable_s: Rank -> since when its worker cannot reach the assigned node.
        reported_s: Rank -> when its worker last reported.
        review: Ranks whose assignment must be checked.
        failed: Ranks that have reported a failure, to be checked at `due_s`.
        unneeded: Ranks whose mirrors are dropped when the open incident closes.
        ranks_seen, nodes_seen, several_nodes: The workers and the usable nodes at the last check.
        retry_s: When the ranks in `unreachable_s` are next checked.
        refusals_expire_s: When the nodes that have refused the missing mirrors are asked again.
        refusal_rounds: How often they have been asked again since all ranks last had a mirror.
        summarized: Whether memory and traffic have been logged.
        logged_step_bytes: The traffic per rank that this controller has last logged.
        logged_delay_percent: The delay of steps that it has last logged.
        outage: Whether a loss of coverage has been logged, and its end has not.
        saved_uncovered: Whether the ledger lists an assigned mirror as incomplete.
    """

    by_rank: dict[int, MirrorState] = field(default_factory=dict)
    locality: MirrorLocality = field(default_factory=MirrorLocality)
    sharing: MirrorSharing = field(default_factory=MirrorSharing)
    uncovered: set[int] = field(default_factory=set)
    former_nodes: dict[int, str] = field(default_factory=dict)
    unreachable_s: dict[int, float] = field(default_factory=dict)
    reported_s: dict[int, float] = field(default_factory=dict)
    review: set[int] = field(default_factory=set)
    failed: set[int] = field(default_factory=set)
    due_s: float | None = None
    unneeded: set[int] = field(default_factory=set)
    ranks_seen: tuple[int, ...] = ()
    nodes_seen: object = None
    several_nodes: bool = False
    retry_s: float = 0.0
    refusals_expire_s: float | None = None
    refusal_rounds: int = 0
    summarized: bool = False
    logged_step_bytes: int = 0
    logged_delay_percent: int = 0
    outage: bool = False
    withdrawal_logged: bool = False
    saved_uncovered: bool = False
    warned_s: float | None = None
    _unsaved: set[int] = field(default_factory=set)
    _assigned: dict[int, str] | None = None
    _owners: dict[int, int] | None = None

    def put(self, rank: int, mirror: MirrorState | None) -> None:
        """Set a rank's mirror, or with None record that it needs none."""
        before = self.by_rank.get(rank)
        if mirror == before:
            return
        if mirror is None:
            del self.by_rank[rank]
        else:
            self.by_rank[rank] = mirror
        (self.uncovered.add if mirror and not mirror.covered_on else self.uncovered.discard)(rank)
        if mirror is not None and mirror.covered_on not in ("", mirror.node):
            self.former_nodes[rank] = mirror.covered_on
        else:
            self.former_nodes.pop(rank, None)
        if before is None or mirror is None or before.shared_with != mirror.shared_with:
            self._owners = None
        if (before.node if before else "") != (mirror.node if mirror else ""):
            self._assigned = None
            self._owners = None
            self.unreachable_s.pop(rank, None)
            if mirror is None or not mirror.node:
                self.locality.forget(rank)
        self._unsaved.add(rank)

    def review_all(self) -> None:
        """Have the need for each existing mirror checked again."""
        self.review.update(self.by_rank)

    def review_sharing(self, rank: int | None) -> None:
        """Have the need for a mirror that `rank` may share checked again."""
        if rank is not None and self.sharing.owners:
            self.review.add(rank)

    def assigned(self) -> Mapping[int, str]:
        """Map ranks to their mirror nodes. The same object is returned until an assignment changes."""
        if self._assigned is None:
            self._assigned = {rank: one.node for rank, one in self.by_rank.items() if one.node}
        return self._assigned

    def owners(self) -> Mapping[int, int]:
        """Map the ranks without a mirror of their own to the replicas whose assigned mirrors they share.

        The same object is returned until that may have changed.
        """
        if self._owners is None:
            self._owners = owners_in(self.by_rank)
        return self._owners

    def owner_of(self, rank: int) -> int:
        """Return the rank whose mirror would restore `rank`, which is that rank itself unless it shares one."""
        return self.owners().get(rank, rank)

    @property
    def complete(self) -> bool:
        """Whether every rank that has a mirror node is covered."""
        return len(self.by_rank) - len(self.uncovered) == len(self.assigned())

    def take_changes(self) -> dict[str, Any]:
        """Return the ledger note of the changes since the last call."""
        ranks, self._unsaved = sorted(self._unsaved), set()
        rows = {str(rank): _body(one) if (one := self.by_rank.get(rank)) else None for rank in ranks}
        self.saved_uncovered = not self.complete
        return {"about": ABOUT, "ranks": rows}

    def restore(self, body: Mapping[str, Any]) -> None:
        """Apply a note from `take_changes`."""
        for rank, row in body["ranks"].items():
            self.put(int(rank), None if row is None else _from_body(row))
        self.saved_uncovered = not self.complete
        self.summarized = self.summarized or (self.complete and bool(self.assigned()))
        self._unsaved.clear()


def owners_in(mirrors: Mapping[int, MirrorState]) -> dict[int, int]:
    """Return `Mirrors.owners` for these mirrors."""
    return {
        rank: owner
        for owner, mirror in mirrors.items()
        if mirror.node
        for rank in mirror.shared_with
        if rank not in mirrors
    }


def _body(mirror: MirrorState) -> dict[str, Any]:
    return {**asdict(mirror), "refused_by": list(mirror.refused_by), "shared_with": list(mirror.shared_with)}


def _from_body(row: Mapping[str, Any]) -> MirrorState:
    shared_with = tuple(row.get("shared_with", ()))  # releases up to 0.6.0 shared no mirrors
    return MirrorState(**{**row, "refused_by": tuple(row["refused_by"]), "shared_with": shared_with})
