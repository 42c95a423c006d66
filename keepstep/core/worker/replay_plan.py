"""Compute which collectives are replayed after a failure in transparent mode.

Each rank logs its collectives since the last commit point, by channel. A channel is a process group, or one
direction of a point-to-point pair and tag. Its entries are numbered from 0 in each segment and complete in
order, but on each member separately.

The plan is a pure function of the ranks' log states, which one rank evaluates for all.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ChannelState:
    """One rank's progress on one channel.

    Attributes:
        completed: The number of entries whose results the rank has, in any generation.
        retained_from: The first entry that it can still replay. Earlier ones were trimmed from its log.
    """

    completed: int = 0
    retained_from: int = 0

    def __post_init__(self) -> None:
        if not 0 <= self.retained_from <= self.completed:
            raise ValueError(f"expected 0 <= retained_from <= completed, got {self}")


@dataclass(frozen=True, slots=True)
class LogState:
    """One rank's log. A channel that is missing from `channels` has no completed entries.

    `is_replayable` is False if the rank has run a collective of this segment on the script's own tensors.
    """

    worker: int
    rank: int
    channels: Mapping[str, ChannelState]
    is_replayable: bool = True


@dataclass(frozen=True, slots=True)
class ChannelPlan:
    """How the members of one channel resume.

    Every member takes part in every entry from `start` on, including those that it has completed.

    Attributes:
        start: The first entry that some member has not completed.
        held: The first entry that no member has completed. Entries from here on run normally.
        holder: The rank that has the results of entries `start` to `held - 1`, or None if there are none.
    """

    start: int = 0
    held: int = 0
    holder: int | None = None


@dataclass(frozen=True, slots=True)
class ReplayPlan:
    """The replay of one generation.

    Attributes:
        channels: The plan of each channel that some rank knows. A rank receives only those that it is a member of.
        restart: The ranks whose workers must be restarted, because their logs are not replayable, or lack
            entries that another member needs. `channels` treats their logs as empty.
    """

    channels: Mapping[str, ChannelPlan]
    restart: frozenset[int] = frozenset()

    def channel(self, name: str) -> ChannelPlan:
        """Return the plan of any channel. One that nobody has used yet starts at entry 0."""
        return self.channels.get(name, _UNUSED)


_UNUSED = ChannelPlan()
_EMPTY = ChannelState()


def compute_replay_plan(logs: Sequence[LogState], members: Mapping[str, Collection[int]]) -> ReplayPlan:
    """Return where each channel resumes, and which ranks must be restarted.

    Takes time linear in the total size of the channels.

    Args:
        logs: One state per rank, in any order. Donors have no rank, so they have no state here.
        members: The ranks of every channel in `logs`. It must be merged from all ranks, because a
            replacement does not know the groups that it has yet to create.

    Raises:
        ValueError: If a rank has no state or several, or reports a channel that it is not a member of.
    """
    states = _states_by_channel(logs, members)
    restart = _ranks_to_restart(logs, states)
    return ReplayPlan({name: _plan_channel(states[name], restart) for name in sorted(states)}, restart)


def must_restart(log: LogState, members: Mapping[str, Collection[int]], replaced: Set[int]) -> bool:
    """Return whether the plan restarts a rank that keeps `log`, whatever the other survivors report.

    Args:
        members: The ranks of every channel in `log`.
        replaced: The ranks whose workers are new, and so need every channel from its first entry.
    """
    trimmed = (name for name, state in log.channels.items() if state.retained_from)
    return not log.is_replayable or any(not replaced.isdisjoint(members[name]) for name in trimmed)


def _states_by_channel(
    logs: Sequence[LogState], members: Mapping[str, Collection[int]]
) -> dict[str, dict[int, ChannelState]]:
    """Return the state of every member of every channel, by channel and rank."""
    states = {name: dict.fromkeys(ranks, _EMPTY) for name, ranks in members.items()}
    reported: set[int] = set()
    for log in logs:
        if log.rank in reported:
            raise ValueError(f"rank {log.rank} has more than one log state (one is from worker {log.worker})")
        reported.add(log.rank)
        for name, state in log.channels.items():
            if log.rank not in states.get(name, ()):
                raise ValueError(f"rank {log.rank} reports channel {name!r}, but is not one of its members")
            states[name][log.rank] = state
    for name, by_rank in states.items():
        if missing := by_rank.keys() - reported:
            raise ValueError(f"rank {min(missing)} is a member of channel {name!r}, but has no log state")
    return states


def _ranks_to_restart(
    logs: Sequence[LogState], states: Mapping[str, Mapping[int, ChannelState]]
) -> frozenset[int]:
    """Return the smallest set of ranks whose restart lets all the others replay."""
    restart = {log.rank for log in logs if not log.is_replayable}
    for by_rank in states.values():
        start = min((state.completed for state in by_rank.values()), default=0)
        restart.update(rank for rank, state in by_rank.items() if state.retained_from > start)
    # A restarted rank needs all its channels from entry 0. Those that it does not report start there already.
    channels_of = {log.rank: log.channels for log in logs}
    rewound: set[str] = set()
    pending = list(restart)
    while pending:
        for name in channels_of[pending.pop()]:
            if name in rewound:
                continue
            rewound.add(name)
            trimmed = {rank for rank, state in states[name].items() if state.retained_from} - restart
            restart |= trimmed
            pending.extend(trimmed)
    return frozenset(restart)


def _plan_channel(by_rank: Mapping[int, ChannelState], restart: frozenset[int]) -> ChannelPlan:
    completed = {rank: 0 if rank in restart else state.completed for rank, state in by_rank.items()}
    start, held = min(completed.values(), default=0), max(completed.values(), default=0)
    holder = min(rank for rank, count in completed.items() if count == held) if held > start else None
    return ChannelPlan(start, held, holder)
