"""Rank 1 of 2 in a 200 MB broadcast, to be killed during it. Tensors are file-backed, so tests can see the
progress.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch
import torch.distributed as dist

from keepstep.worker.groups.gloo import GlooFabric

NUMBERS = 50_000_000


def tensor_of(folder: Path, rank: int) -> torch.Tensor:
    return torch.from_file(str(folder / f"rank-{rank}"), shared=True, size=NUMBERS)


if __name__ == "__main__":
    folder, sender = Path(sys.argv[1]), int(sys.argv[2])
    tensor = tensor_of(folder, 1)
    if sender == 1:
        tensor.fill_(1.0)
    store = dist.FileStore(str(folder / "store"), 2)
    fabric = GlooFabric("127.0.0.1")
    store.set("port", str(fabric.endpoints[0][1]))
    fabric.connect(store, 1, 2, 60.0).broadcast(tensor, sender).wait()
