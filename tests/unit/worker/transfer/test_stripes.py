"""Tests for the stripe queue under source failures."""

from __future__ import annotations

import random

import pytest

from keepstep.worker.transfer.planner import Stripe, plan_stripes
from keepstep.worker.transfer.stripes import MAX_CORRUPT_CHUNKS, StripeQueue


@pytest.mark.parametrize("seed", range(200))
def test_every_stripe_arrives_once_or_every_source_is_lost(seed: int) -> None:
    rng = random.Random(seed)
    sources = rng.randint(1, 4)
    plan = plan_stripes([rng.randint(0, 60) for _ in range(rng.randint(0, 6))], range(sources), 7)
    stripes = StripeQueue(plan, range(sources))
    alive = list(range(sources))
    flying: dict[int, list[Stripe]] = {source: [] for source in alive}
    mark_received: list[tuple[int, int, int]] = []
    while not stripes.over:
        source = rng.choice(alive)
        event = rng.choices(["take", "arrive", "corrupt", "lose"], [40, 40, 3, 2])[0]
        if event == "take":
            stripe = stripes.take(source, wait=False)
            if stripe is not None:
                flying[source].append(stripe)
        elif event == "lose" or not flying[source]:
            if event == "lose":
                stripes.drop_source(source, "died")
                alive.remove(source)
        elif event == "arrive":
            stripe = flying[source].pop(rng.randrange(len(flying[source])))
            stripes.mark_received(source, stripe)
            mark_received.append((stripe.piece, stripe.offset, stripe.length))
        elif not stripes.mark_corrupt(source, flying[source].pop(rng.randrange(len(flying[source])))):
            stripes.drop_source(source, "corrupt")
            alive.remove(source)
    assert len(set(mark_received)) == len(mark_received)
    assert stripes.complete == (len(mark_received) == len(plan))
    assert stripes.complete or not alive
    assert sum(stripes.received_bytes.values()) == sum(length for _, _, length in mark_received)


def test_idle_source_steals_from_the_longest_queue() -> None:
    stripes = StripeQueue(plan_stripes([100], [0, 1], 10), [0, 1])
    taken = []
    while (stripe := stripes.take(1, wait=False)) is not None:
        stripes.mark_received(1, stripe)
        taken.append(stripe.offset)
    assert stripes.complete and sorted(taken) == list(range(0, 100, 10))
    assert taken[-5:] == [40, 30, 20, 10, 0]  # from the far end of the other's queue


def test_source_is_dropped_after_repeated_corruption() -> None:
    stripes = StripeQueue(plan_stripes([10], [0], 10), [0])
    for attempt in range(1, MAX_CORRUPT_CHUNKS + 1):
        stripe = stripes.take(0, wait=False)
        assert stripe is not None
        assert stripes.mark_corrupt(0, stripe) == (attempt < MAX_CORRUPT_CHUNKS)
