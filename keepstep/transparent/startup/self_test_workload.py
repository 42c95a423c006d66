"""The training script that `keepstep.tools.self_test` runs on two CPU ranks, one of which is killed.

It trains with DDP, FSDP2 and a loader, and fails unless the weights equal those of the same steps in one process.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, Dataset

from keepstep.worker.groups.gloo_check import check_gloo

STEPS = 10
WIDTH = 4


class StatefulSamples(Dataset[torch.Tensor]):
    """Samples that depend on how many the loader's worker has read before, which a recovery must restore."""

    def __init__(self) -> None:
        self._reads = 0

    def __len__(self) -> int:
        return STEPS

    def __getitem__(self, index: int) -> torch.Tensor:
        self._reads += 1
        return torch.randn(WIDTH) / (index + self._reads)


def train(*, is_distributed: bool) -> list[torch.Tensor]:
    """Return the final weights. Both ranks see the same batches, so averaging their gradients changes no bit."""
    torch.manual_seed(0)
    replicated: nn.Module = nn.Linear(WIDTH, WIDTH)
    sharded = nn.Linear(WIDTH, WIDTH)
    if is_distributed:
        replicated = nn.parallel.DistributedDataParallel(replicated)
        fully_shard(sharded, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    model = nn.Sequential(replicated, nn.Dropout(), sharded)
    # With powers of two, the result does not depend on whether a kernel fuses a multiplication and an addition.
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5)
    for batch in DataLoader(StatefulSamples(), shuffle=True, num_workers=1):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    weights = [parameter.detach() for parameter in model.parameters()]
    return [weight.full_tensor() if isinstance(weight, DTensor) else weight for weight in weights]


def main() -> None:
    expected = train(is_distributed=False)
    dist.init_process_group("gloo")
    if dist.get_rank() == 0:
        check_gloo()
    if not all(map(torch.equal, expected, train(is_distributed=True))):
        raise RuntimeError("the weights after a recovery differ from those of an undisturbed run")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
