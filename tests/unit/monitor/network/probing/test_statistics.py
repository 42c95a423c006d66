"""The envelope, the line under it and the percentiles."""

import random
from itertools import pairwise

from keepstep.monitor.network.encoding import MAX_ENVELOPE_POINTS
from keepstep.monitor.network.messages import ProberEndpoint
from keepstep.monitor.network.probing.statistics import Arrivals, lower_envelope, summarise

START_NS = 1_800_000_000 * 10**9


def inbound_of(transits_ns, drift_ppb=None):
    """Summarise one probe every 10 ms."""
    sent = {pair: (START_NS + pair * 10**7,) * 2 for pair in range(len(transits_ns))}
    probes = {(pair, False): (0, sent[pair][0] + transit) for pair, transit in enumerate(transits_ns)}
    return summarise(ProberEndpoint("a", 1, "192.0.2.1", ()), Arrivals(0.0, probes), sent, drift_ppb)


def test_the_envelope_is_the_lower_convex_hull():
    rng = random.Random(0)
    points = [(START_NS + rng.randrange(50), rng.randrange(1000)) for _ in range(300)]
    hull = lower_envelope(points)
    assert set(hull) <= set(points) and (hull[0][0], hull[-1][0]) == (min(points)[0], max(points)[0])
    for (x0, y0), (x1, y1) in pairwise(hull):
        assert x0 < x1 and all((y - y0) * (x1 - x0) >= (y1 - y0) * (x - x0) for x, y in points)


def test_drift_is_not_queueing():
    assert inbound_of([10**18 + 300 * n for n in range(100)]).excess_ns == (0, 0, 0)


def test_a_growing_queue_is_queueing_once_the_drift_is_known():
    inbound = inbound_of([1300 * n for n in range(100)], drift_ppb=30_000)
    assert inbound.excess_ns == (0, 49_000, 98_000) and inbound.flow_p90_ns[:2] == (89_000, None)


def test_a_curved_envelope_is_thinned_and_keeps_its_ends():
    envelope = inbound_of([n * n for n in range(500)]).envelope
    assert len(envelope) == MAX_ENVELOPE_POINTS and (envelope[0][1], envelope[-1][1]) == (0, 499**2)
