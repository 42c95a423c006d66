"""Merge simultaneous events from one node's workers into one event.

After a failure, every rank reports its recovery plan and that it has resumed. Merging reduces 16,384 such
messages to 2,048, one per node.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from keepstep.core.events import Event, NodeRecoveryPlanned, NodeResumed, RecoveryPlanned, Resumed


def batch_key(event: object) -> Hashable | None:
    """Return a key shared by events that can be merged, or None if this event cannot be."""
    match event:
        case Resumed():
            return (Resumed, event.generation)
        case RecoveryPlanned():
            same = (event.target, event.course, event.reason, event.bit_exact, event.recomputed)
            return (RecoveryPlanned, event.generation, *same)
        case _:
            return None


def merge_events(node: str, events: Sequence[Event]) -> Event:
    """Merge events with the same key, keeping each worker's newest. A single event is returned unchanged."""
    first = events[0]
    if len(events) == 1:
        return first
    if isinstance(first, Resumed):
        return merge_resumed(node, [event for event in events if isinstance(event, Resumed)])
    assert isinstance(first, RecoveryPlanned)
    return _merge_plans(node, [event for event in events if isinstance(event, RecoveryPlanned)])


def merge_resumed(node: str, events: Sequence[Resumed]) -> NodeResumed:
    """Convert events of one generation to the batched form."""
    return NodeResumed(
        node=node,
        generation=events[0].generation,
        steps={event.worker: event.step for event in events},
        comparisons={event.worker: event.comparison for event in events if event.comparison is not None},
    )


def as_batch(event: RecoveryPlanned) -> NodeRecoveryPlanned:
    """Convert one member's event to the batched form."""
    return _merge_plans("", [event])


def _merge_plans(node: str, verdicts: Sequence[RecoveryPlanned]) -> NodeRecoveryPlanned:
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
