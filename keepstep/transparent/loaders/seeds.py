"""Records the seeds that a stream chooses in a loader worker, and gives them to the worker that repeats it.

WebDataset seeds its shuffle from the clock, and its buffer of images is usually too large for a checkpoint.
"""

from __future__ import annotations

import random
import secrets
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from keepstep.patching.patches import Patches

MAX_SEEDS = 64  # further ones are left alone, and the batch's checksum shows if they differ

Seed = int | float


class StreamSeeds:
    """Intercepts this thread's seeds for `random.Random`, and for NumPy's unseeded generators, until `finish`.

    Args:
        recorded: The seeds to use in place of the first ones.
    """

    def __init__(self, recorded: Sequence[Seed]) -> None:
        self._recorded = deque(recorded)
        self._used: list[Seed] = []
        self._thread = threading.get_ident()
        self._patches = Patches()
        self._patches.method(random.Random, "seed", self._seed_python)
        if hasattr(module := sys.modules.get("numpy.random.bit_generator"), "randbits"):
            self._patches.assign(module, "randbits", lambda bits: self._choose(None, bits))

    def finish(self) -> tuple[Seed, ...]:
        """Remove the patches, and return the seeds that were used."""
        self._patches.remove()
        return tuple(self._used)

    def _seed_python(
        self, original: Callable[..., None], generator: random.Random, a: Any = None, version: int = 2
    ) -> None:
        original(generator, self._choose(a), version)

    def _choose(self, seed: Any, entropy_bits: int = 256) -> Any:
        if seed is None:
            seed = secrets.randbits(entropy_bits)
        if (
            type(seed) not in (int, float)
            or threading.get_ident() != self._thread
            or len(self._used) == MAX_SEEDS
        ):
            return seed
        if self._recorded:
            seed = self._recorded.popleft()
        self._used.append(seed)
        return seed
