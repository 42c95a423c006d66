"""What the workers of one node say at the same moment, as one event.

After a failure every rank reports its verdict and its return. A job of 16,384 ranks has 2,048 nodes.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from keepstep.core.events import Event, NodeRecoveryPlanned, NodeResumed, RecoveryPlanned, Resumed


def alike(event: object) -> Hashable | None:
    """Events with the same answer may be told as one; None: this one stands for itself."""
    match event:
        case Resumed():
            return (Resumed, event.generation)
        case RecoveryPlanned():
            same = (event.target, event.course, event.reason, event.bit_exact, event.recomputed)
            return (RecoveryPlanned, event.generation, *same)
        case _:
            return None


def joined(node: str, events: Sequence[Event]) -> Event:
    """One event for several that are alike; a single one as it is. The newest of a worker counts."""
    first = events[0]
    if len(events) == 1:
        return first
    if isinstance(first, Resumed):
        steps = {event.worker: event.step for event in events if isinstance(event, Resumed)}
        return NodeResumed(node=node, generation=first.generation, steps=steps)
    assert isinstance(first, RecoveryPlanned)
    return _verdicts(node, [event for event in events if isinstance(event, RecoveryPlanned)])


def as_of_node(event: RecoveryPlanned) -> NodeRecoveryPlanned:
    """The verdict of a single member, told as that of several is."""
    return _verdicts("", [event])


def _verdicts(node: str, verdicts: Sequence[RecoveryPlanned]) -> NodeRecoveryPlanned:
    first = verdicts[0]
    return NodeRecoveryPlanned(
        node=node,
        generation=first.generation,
        target=first.target,
        course=first.course,
        reason=first.reason,
        connected_s={event.worker: event.connect_s for event in verdicts},
        voted_s={event.worker: event.vote_s for event in verdicts},
        bit_exact=first.bit_exact,
        recomputed=first.recomputed,
    )
