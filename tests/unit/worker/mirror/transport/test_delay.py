"""The delay of steps that wait for a mirror."""

import pytest

from keepstep.worker.mirror.transport.delay import DelayMeter


@pytest.mark.parametrize(
    ("waits_s", "percent"),
    [
        ([0.04] * 40, 0),
        ([0.06] * 40, 6),
        ([9.0, 9.0, *[0.0] * 20, 3.0, *[0.0] * 20], 0),  # a first snapshot and a short outage
        ([0.1] * 20 + [0.15] * 20, 10),
        ([0.1] * 20 + [0.5] * 20, 50),
    ],
)
def test_only_a_lasting_delay_above_five_percent_is_reported(waits_s: list[float], percent: int) -> None:
    meter, now_s = DelayMeter(), 0.0
    for step, wait_s in enumerate(waits_s):
        now_s += 1.0 + wait_s
        meter.add_step(now_s, wait_s, sent_bytes=1000 * step, sending_s=0.5 * step)
    assert (meter.percent, meter.bytes_per_s) == (percent, 2000 if percent else 0)
