"""The phases of a worker, and how each handles an interrupt."""

from __future__ import annotations

import enum


class WorkerPhase(enum.StrEnum):
    """A worker's current phase in the recovery protocol."""

    IDLE = "parked"  # an idle spare, with no generation yet
    RUN = "run"  # between steps, forward or backward
    IN_BARRIER = "gate"  # waiting in the commit barrier
    UPDATE = "update"  # masked: from the commit barrier to the end of the block
    ROLLING_FORWARD = "roll"  # masked: applying its own gradients as part of a recovery
    ABORTING = "turn"  # aborted; the user's thread has not reached a safe point yet
    WAIT = "wait"  # waiting at a safe point for a newer generation
    CONNECT = "connect"  # waiting for all members of its generation
    VOTE = "vote"  # waiting for the other members' votes
    RECEIVE = "receive"  # receiving state from replicas, or rebuilding it from a mirror
    LOAD = "load"  # waiting for the controller to restart all ranks
    DONOR = "donor"  # serving state without training
    LEFT = "left"  # fenced or no longer needed; final


MASKED = frozenset({WorkerPhase.UPDATE, WorkerPhase.ROLLING_FORWARD})
# In these phases the user's thread is inside Keepstep, so an interrupt takes effect immediately.
INTERRUPTIBLE = frozenset(
    {
        WorkerPhase.IDLE,
        WorkerPhase.WAIT,
        WorkerPhase.CONNECT,
        WorkerPhase.VOTE,
        WorkerPhase.RECEIVE,
        WorkerPhase.LOAD,
        WorkerPhase.DONOR,
    }
)
