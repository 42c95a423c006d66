"""Send the newest generation to agents: when it is created, when one joins, and when the set of nodes
changes.

An announcement also carries agent addresses and backup nodes. It is only repeated to all agents if those have
changed, and changes are batched, because thousands of agents may rejoin a new controller at once.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from keepstep.core.actions import Announce, AnnounceTo, SetProtected
from keepstep.core.scheduling import placement

if TYPE_CHECKING:
    from keepstep.core.state.job_state import JobState

INTERVAL_S = 0.1


@dataclass(slots=True, kw_only=True)
class Telling:
    """What agents were last sent (`known`), and when to send them changes (`due_s`)."""

    known: Announce | None = None
    next_s: float = 0.0  # earliest next broadcast, except for a new generation
    due_s: float | None = None
    protected: bool | None = None  # the last `SetProtected`; None before the first
    replicated: bool | None = None  # whether every shard has a replica; None while unknown


def news(state: JobState, reason: str) -> Announce:
    """Build the announcement of the newest generation and the current nodes."""
    assert state.newest is not None
    return Announce(
        generation=state.newest,
        reason=reason,
        peers=state.reach.peers(state.nodes),
        keepers=placement.keepers(state),
        ahead=state.moves.pending,
    )


def tell_joined(state: JobState, node: str, now_s: float) -> None:
    """Bring an agent that has just joined up to date."""
    if state.telling.protected is not None:
        state.actions.append(SetProtected(protected=state.telling.protected, node=node))
    if not _worth_telling(state):
        return
    assert state.newest is not None
    telling = state.telling
    found = news(state, f"the agent of {node} joined; the current generation is {state.newest.number}")
    if telling.known is not None and _same(telling.known, found):
        state.actions.append(AnnounceTo(node=node, announce=telling.known))
    elif now_s >= telling.next_s:
        telling.next_s = now_s + INTERVAL_S
        state.announce(found.reason)
    else:
        state.actions.append(AnnounceTo(node=node, announce=found))
        telling.due_s = telling.next_s


def node_is_missing(state: JobState, now_s: float) -> None:
    """Schedule a broadcast after a node loss. Even if no rank died, other nodes may need a new backup node."""
    soon_s = now_s + INTERVAL_S if state.gone() else now_s  # a new generation would include it
    state.telling.due_s = max(soon_s, state.telling.next_s)


def tell_changes(state: JobState, now_s: float) -> None:
    """Broadcast pending changes if they are due."""
    telling = state.telling
    if telling.due_s is None or now_s < telling.due_s:
        return
    telling.due_s = None
    if _worth_telling(state) and telling.known is not None:
        found = news(state, "the set of nodes or backup nodes changed")
        if not _same(telling.known, found):
            telling.next_s = now_s + INTERVAL_S
            state.announce(found.reason)


def _worth_telling(state: JobState) -> bool:
    return state.newest is not None and not state.restarting and not state.finishing


def _same(one: Announce, other: Announce) -> bool:
    """Return whether two announcements carry the same information."""
    return (one.generation.number, one.ahead) == (other.generation.number, other.ahead) and (
        one.peers == other.peers and one.keepers == other.keepers
    )
