"""The division of a mirror's memory."""

import itertools
import mmap
import random

from keepstep.agent.mirrors.arena import Arena


def test_entries_of_changing_sizes_neither_overlap_nor_fragment_the_arena():
    choice, arena, entries = random.Random(0), Arena(), []
    peak_bytes = 0
    for _ in range(2000):
        size_bytes = choice.randrange(choice.choice([5000, 32 << 20, 100 << 20]))
        entries.append(arena.allocate(size_bytes))
        assert sum(len(arena.view(extent)) for extent in entries[-1]) == size_bytes
        ranges = sorted((extent.offset, extent.size_bytes) for entry in entries for extent in entry)
        assert all(sum(first) <= second[0] for first, second in itertools.pairwise(ranges))
        peak_bytes = max(peak_bytes, sum(size + -size % mmap.PAGESIZE for _, size in ranges))
        if len(entries) > 30:
            arena.free(entries.pop(choice.randrange(10)))
    assert arena.size_bytes == peak_bytes and len(ranges) < 3 * len(entries)
