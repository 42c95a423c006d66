"""Chunk checksum: a CRC over column sums of the data.

A CRC over the data itself is slower than loopback TCP and would limit every transfer
(`benchmarks/transfer.py` prints the speed of each candidate). This checksum reads the data once and passes
only a sixteenth as much to the CRC.

The data is split into blocks of 16 rows of 8-byte words. A single changed word always changes its column's
sum. Two changes go undetected only if they are in the same column and cancel out, as a swap does. The column
count is odd, so words in a column are never a power of two apart, which is the typical stride of hardware
faults. The CRC misses a changed sum with probability 2**-32.

The checksum detects hardware faults, not tampering. Peers are authenticated by the job token.
"""

from __future__ import annotations

import zlib

import torch

_SMALL_BYTES = 16 << 10  # below this size, a plain CRC is faster
_ROWS, _COLUMNS = 16, 1789
# A block has fewer words than torch's grain size (32768), so summing it never uses the intra-op thread pool.
# That would create a pool per connection and take cores from training. With a single thread (Keepstep starts
# workers with OMP_NUM_THREADS=1), one call sums many blocks.
BLOCK_BYTES = 8 * _ROWS * _COLUMNS
_MAX_BLOCKS = 64  # per call; bounds the memory for the sums, a sixteenth of the data


def checksum(data: memoryview) -> int:
    """Return the 32-bit checksum of `data`. Both ends must have the same byte order."""
    blocks, rest = divmod(len(data), BLOCK_BYTES)
    crc = 0
    if rest >= _SMALL_BYTES:
        columns = (rest // (8 * _ROWS) - 1) | 1
        crc = _crc_of_sums(data[-rest:], 1, columns, crc)
        rest -= 8 * _ROWS * columns
    if rest:
        crc = zlib.crc32(data[-rest:], crc)
    together = _MAX_BLOCKS if torch.get_num_threads() == 1 else 1
    for first in range(0, blocks, together):
        crc = _crc_of_sums(data[first * BLOCK_BYTES :], min(together, blocks - first), _COLUMNS, crc)
    return crc


def _crc_of_sums(data: memoryview, blocks: int, columns: int, crc: int) -> int:
    """Extend `crc` with the column sums of the first `blocks` blocks of `data`."""
    sums = bytearray(8 * blocks * columns)
    words = torch.frombuffer(data, dtype=torch.int64, count=blocks * _ROWS * columns)
    torch.sum(
        words.view(blocks, _ROWS, columns),
        1,
        out=torch.frombuffer(sums, dtype=torch.int64).view(blocks, columns),
    )
    return zlib.crc32(sums, crc)
