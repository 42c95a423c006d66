"""A prober with a wrong clock that also records its raw timestamps, which reports leave out.

Arguments: the `Skew` as JSON, and the file that gets one line `[peer, probes]` per peer and reported window.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))  # the repository root

from keepstep.monitor.network.messages import Inbound, ProberEndpoint
from keepstep.monitor.network.probing import child, receiver
from keepstep.monitor.network.probing.statistics import Arrivals, summarise
from tests.support.skewed_prober import Skew


def main(skew: str, path: str) -> int:
    def record(
        peer: ProberEndpoint,
        arrivals: Arrivals,
        sent_ns: Mapping[int, tuple[int, int]],
        drift_ppb: float | None,
    ) -> Inbound:
        probes = [
            (sent_ns[pair][second], received_ns - sent_ns[pair][second], flow)
            for (pair, second), (flow, received_ns) in arrivals.probes.items()
            if received_ns is not None and pair in sent_ns
        ]
        with open(path, "a") as file:
            file.write(json.dumps([peer.host, probes]) + "\n")
        return summarise(peer, arrivals, sent_ns, drift_ppb)

    receiver.summarise = record
    return child.main(clock=Skew(**json.loads(skew)))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
