"""Real probers on a fabric whose links lose and damage packets."""

import time

import pytest

from tests.support.fabric import fabric_or_skip
from tests.support.fabric_probers import probers
from tests.support.simulated_probers import missing

pytestmark = pytest.mark.integration


def test_corruption_and_total_loss_are_counted_in_their_own_direction():
    with fabric_or_skip(2) as fabric:
        fabric.corrupt(fabric.uplink("h0"), 0.5)
        fabric.lose(fabric.uplink("h1"), 1.0)
        with probers(fabric, window_s=0.2) as fleet:
            deadline_s = time.monotonic() + 60
            while True:
                h0, h1 = fleet.step().values()
                if (
                    missing(h0, h1)
                    and missing(h1, h0)
                    and sum(h1.inbound[0].corrupt)
                    and any(missing(h1, h0))
                ):
                    break
                assert time.monotonic() < deadline_s, (h0, h1)
    assert sum(h0.inbound[0].received) == sum(h0.inbound[0].corrupt) == 0
    assert not h1.overflowed and "overflow" not in h1.rejected
