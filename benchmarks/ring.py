"""What the ring of collectives costs: entering a call and noting its end, as every collective of a protected job does.

Time on a core, not on the clock: another process's turn is no cost of the ring's.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from statistics import median

from common import Options, conclude, start, table

from keepstep.wire.flight_recorder import CODES, GroupRing, Ring

CALLS = 20_000


def call_us(group: GroupRing) -> float:
    """Microseconds for one collective."""
    code = CODES["allreduce"]
    began_ns = time.process_time_ns()
    for _ in range(CALLS):
        group.ended(group.enter(code, 4096))
    return (time.process_time_ns() - began_ns) / CALLS / 1000


def main(chosen: Options) -> None:
    with tempfile.TemporaryDirectory(prefix="keepstep-ring-", dir="/dev/shm") as name:
        group = Ring.create(str(Path(name) / "worker-0.ring"), 0).add_group()
        assert group is not None
        group.begin(0, "0-1#0", "0-1", 2, 0)
        found = [call_us(group) for _ in range(10 if chosen.quick else 50)]
    print(
        table(
            ("rounds", "calls each", "median µs", "max µs"), [(len(found), CALLS, median(found), max(found))]
        )
    )
    conclude(chosen, {"call_us": median(found)})


if __name__ == "__main__":
    start(main, __doc__)
