"""Cost of recording the start and end of one collective in the flight recorder.

This measures CPU time rather than wall time, to exclude other processes.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path
from statistics import median

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from keepstep.wire.memory.flight_recorder import CODES, FlightRecorder, GroupRecorder

CALLS = 20_000


def call_us(group: GroupRecorder) -> float:
    """Return the microseconds per collective."""
    code = CODES["allreduce"]
    began_ns = time.process_time_ns()
    for _ in range(CALLS):
        group.ended(group.enter(code, 4096))
    return (time.process_time_ns() - began_ns) / CALLS / 1000


def main(options: Options) -> None:
    with tempfile.TemporaryDirectory(prefix="keepstep-ring-", dir="/dev/shm") as name:
        group = FlightRecorder.create(str(Path(name) / "worker-0.ring"), 0).add_group()
        assert group is not None
        group.begin(0, "0-1#0", "0-1", 2, 0)
        found = [call_us(group) for _ in range(10 if options.quick else 50)]
    print(
        table(
            ("rounds", "calls each", "median µs", "max µs"), [(len(found), CALLS, median(found), max(found))]
        )
    )
    write_results(options, {"call_us": median(found)})


if __name__ == "__main__":
    start(main, __doc__)
