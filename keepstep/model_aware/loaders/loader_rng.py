"""Make a stream's draws from the global generators repeatable without repeating the training between them.

Each epoch starts with the generators shared, as in a plain loop. Once training has drawn from one of them, the
stream continues with a private, reseeded copy. A generator that only one side uses gives its usual sequence.
"""

from __future__ import annotations

import contextlib
import hashlib
import random
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from keepstep.worker.tensors import rng
from keepstep.worker.tensors.generators import host_state

PackedRng = dict[str, bytes]


def _reseeded(name: str, packed: bytes) -> Any:
    seed = int.from_bytes(hashlib.blake2b(packed, digest_size=4).digest(), "little")
    if name == "torch":
        return torch.Generator().manual_seed(seed).get_state()
    if name == "random":
        return random.Random(seed).getstate()
    return sys.modules["numpy"].random.RandomState(seed).get_state()


class LoaderRng:
    """The global host generators as a stream sees them during one epoch.

    Attributes:
        packed: Their state after the last fetch.
        private_from: For each generator that is no longer shared, the first batch that used the private copy.
    """

    def __init__(self) -> None:
        self._packer, self._global_packer = rng.Packer(), rng.Packer()
        self._state = host_state()
        self.packed: PackedRng = self._packer.pack(self._state)
        self.private_from: dict[str, int] = {}

    def load(self, packed: PackedRng, private_from: Mapping[str, int]) -> None:
        """Continue from a saved state. Also overwrites the global generators with it."""
        self._state = {name: rng.unpacked(name, data) for name, data in packed.items()}
        self.packed, self.private_from = packed, dict(private_from)
        rng.restore(self._state)

    @contextlib.contextmanager
    def fetching(self, batch: int) -> Iterator[None]:
        """Install the stream's generators while it produces batch number `batch` of the epoch."""
        outer = host_state()
        shared = {name: state for name, state in outer.items() if name not in self.private_from}
        for name, packed in self._global_packer.pack(shared).items():
            if packed != self.packed.get(name, packed):
                self.private_from = {**self.private_from, name: batch}
        private = {
            name: _reseeded(name, self.packed[name]) if first == batch else self._state[name]
            for name, first in self.private_from.items()
            if first <= batch
        }
        if private:
            rng.restore(outer | private)
        try:
            yield
        finally:
            self._state = host_state()
            self.packed = self._packer.pack(self._state)
            if private:
                rng.restore(self._state | {name: outer[name] for name in private})
