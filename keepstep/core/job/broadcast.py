"""Who has to hear of the newest generation again: whoever joins, at once; the others when the nodes have changed.

Where agents are and whose records they keep is told with the generation. When thousands of agents come back
to a new controller, nothing has changed for anybody else; and where much changes, it is told together.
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
    """`known`: what all were told last; `due_s`: when they are told what has changed since."""

    known: Announce | None = None
    next_s: float = 0.0  # not before, unless there is a new generation
    due_s: float | None = None
    protected: bool | None = None  # the last `SetProtected`; None before the first
    replicated: bool | None = None  # whether every shard has a replica; None while unknown


def news(state: JobState, reason: str) -> Announce:
    """The newest generation, and the nodes as they are now."""
    assert state.newest is not None
    return Announce(
        generation=state.newest,
        reason=reason,
        peers=state.reach.peers(state.nodes),
        keepers=placement.keepers(state),
        ahead=state.moves.pending,
    )


def tell_joined(state: JobState, node: str, now_s: float) -> None:
    """An agent is here that may have heard nothing, or not the newest."""
    if state.telling.protected is not None:
        state.actions.append(SetProtected(protected=state.telling.protected, node=node))
    if not _worth_telling(state):
        return
    assert state.newest is not None
    telling = state.telling
    found = news(state, f"the agent of {node} is here: generation {state.newest.number} counts")
    if telling.known is not None and _same(telling.known, found):
        state.actions.append(AnnounceTo(node=node, announce=telling.known))
    elif now_s >= telling.next_s:
        telling.next_s = now_s + INTERVAL_S
        state.announce(found.reason)
    else:
        state.actions.append(AnnounceTo(node=node, announce=found))
        telling.due_s = telling.next_s


def node_is_missing(state: JobState, now_s: float) -> None:
    """A node is lost: whoever it kept records for needs another keeper, though no rank may have died."""
    soon_s = now_s + INTERVAL_S if state.gone() else now_s  # the next generation says it as well
    state.telling.due_s = max(soon_s, state.telling.next_s)


def tell_changes(state: JobState, now_s: float) -> None:
    """Tell everybody what has changed since, when it is time."""
    telling = state.telling
    if telling.due_s is None or now_s < telling.due_s:
        return
    telling.due_s = None
    if _worth_telling(state) and telling.known is not None:
        found = news(state, "other nodes are there, or keep the records")
        if not _same(telling.known, found):
            telling.next_s = now_s + INTERVAL_S
            state.announce(found.reason)


def _worth_telling(state: JobState) -> bool:
    return state.newest is not None and not state.restarting and not state.finishing


def _same(one: Announce, other: Announce) -> bool:
    """Whether whoever knows the one learns nothing from the other."""
    return (one.generation.number, one.ahead) == (other.generation.number, other.ahead) and (
        one.peers == other.peers and one.keepers == other.keepers
    )
