"""A prober with a wrong clock that also records its raw timestamps, which reports leave out.

Arguments: the `Skew` as JSON, and the file that gets one line `[peer, probes]` per peer and reported window.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))  # the repository root

from keepstep.monitor.network.probing import child, statistics
from tests.support.skewed_prober import Skew


def main(skew: str, path: str) -> int:
    lower_envelope = statistics.lower_envelope

    def record(peer: str, points: Iterable[statistics.Point]) -> list[statistics.Point]:
        points = list(points)
        with open(path, "a") as file:
            file.write(json.dumps([peer, points]) + "\n")
        return lower_envelope(peer, points)

    statistics.lower_envelope = record
    return child.main(clock=Skew(**json.loads(skew)))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
