"""The limits of what grows in a run directory. `docs/reference/run-directory.md` states them for users."""

from __future__ import annotations

from collections.abc import Sequence

SAMPLED_RANKS = 8
#: A rank has two report files. A full one gets this suffix, and replaces its predecessor.
OLDER_SUFFIX = ".1"
#: An empty file with this suffix tells that a predecessor has been replaced.
CUT_SUFFIX = ".cut"
MAX_REPORT_FILE_BYTES = 256 << 20
SHARED_REPORT_BYTES = 8 << 30

# A log keeps its start, which shows the setup, and its end.
LOG_START_BYTES = 16 << 20
LOG_END_BYTES = 224 << 20
LOG_TRIM_BYTES = 16 << 20  # it is trimmed whenever it has grown by this much
MAX_LOG_INDEX_BYTES = 4 << 20

KEPT_DUMPS = 200  # by an agent: of incidents, and as many of workers


def sample(ranks: Sequence[int], count: int) -> list[int]:
    """Return at most `count` evenly spaced ranks. The last is included: a pipeline's loss is computed there."""
    if len(ranks) <= count:
        return list(ranks)
    return sorted(ranks[-1 - index * (len(ranks) - 1) // max(1, count - 1)] for index in range(count))


def report_file_limit_bytes(rank: int, world_size: int) -> int:
    """Return the size at which a report file is full. The dashboard's ranks keep the most, in a job of any size."""
    if rank in sample(range(world_size), SAMPLED_RANKS):
        return MAX_REPORT_FILE_BYTES
    return min(MAX_REPORT_FILE_BYTES, SHARED_REPORT_BYTES // (2 * world_size))
