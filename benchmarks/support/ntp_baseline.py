"""An NTP-style estimate of the offset between two clocks, from the same probes as the fleet monitor's.

NTP's clock filter keeps the exchange with the smallest round trip and assumes that both directions took
equally long. This baseline has kernel timestamps, and all probes of a window instead of NTP's eight samples.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

Probe = tuple[int, int, int]  # transmit timestamp, transit, flow


def ntp_estimate(forward: Sequence[Probe], reverse: Sequence[Probe]) -> tuple[int, int]:
    """Return a time on the first host's clock, and the second host's clock minus the first's at that time.

    Each forward probe forms an exchange with the reverse probes just before and after it. The time is the
    middle of the best exchange, where drift does not bias the offset.
    """
    replies = sorted((sent + transit, transit) for sent, transit, _ in reverse)
    exchanges = []
    for sent, transit, _ in forward:
        index = bisect_left(replies, (sent,))
        for arrived, back in replies[max(index - 1, 0) : index + 1]:
            exchanges.append((transit + back, (sent + arrived) // 2, (transit - back) // 2))
    _, at_ns, offset_ns = min(exchanges)
    return at_ns, offset_ns
