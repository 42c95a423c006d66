"""Drives a `GradientLog` without a mirror, for tests on CPUs and on GPUs."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import cast

import torch
from torch import Tensor, nn

from keepstep.worker.mirror.gradients import FinishedGradients, GradientLog
from keepstep.worker.mirror.layout import MirrorLayout
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.mirror.transport.entries import EntryTensors, parse
from keepstep.worker.mirror.transport.staging import Stager
from keepstep.worker.mirror.transport.uplink import Uplink
from keepstep.worker.tensors.checksums import as_bytes


class SentGradients:
    """Parameters with a gradient log. It stands in for the log's uplink, and keeps what that is given."""

    is_open = True
    avoids_host_copies = False

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self.parameters = list(map(nn.Parameter, tensors))
        self.shard = Shard({"optimizer": torch.optim.SGD(self.parameters)})
        self.layout = MirrorLayout(self.shard, self.shard.contents())
        self.log = GradientLog(self.layout, cast(Uplink, self), lambda work: work())
        self._entries: list[tuple[bytes, Tensor]] = []
        self.step()  # the log learns when the gradients are final

    def put_copy(self, entry: EntryTensors) -> tuple[str, Tensor]:
        staged = Stager().stage(entry)
        self._entries.append((staged.header, staged.sources[0]))
        return str(len(self._entries) - 1), staged.sources[0]

    def backward(self, weight: Callable[[Tensor], Tensor] = torch.randn_like) -> None:
        """Give each parameter its `weight` as a new gradient."""
        self._entries = []
        self.log.watch(self.shard)
        for parameter in self.parameters:
            parameter.grad = None
        trained = [parameter for parameter in self.parameters if parameter.requires_grad]
        torch.autograd.backward(trained, [weight(parameter.detach()) for parameter in trained])

    def finish(self) -> FinishedGradients:
        return self.log.finish(self.shard.gradients(list(self.shard.tensors)))

    def step(
        self,
        change: Callable[[list[Tensor]], object] = lambda gradients: None,
        weight: Callable[[Tensor], Tensor] = torch.randn_like,
    ) -> set[int]:
        """Change the gradients after backward, check all that a replay would get, and return the missing groups."""
        self.backward(weight)
        change([parameter.grad for parameter in self.parameters if parameter.grad is not None])
        logged, missing = self.finish()
        final = self.shard.gradients(list(self.shard.tensors))
        entries = logged | {group: (self.put_copy(entry)[0], 1.0) for group, entry in missing.items()}
        replayed = {name: torch.full((one.numel(),), 7, dtype=one.dtype) for name, one in final.items()}
        for key, factor in entries.values():
            header, payload = self._entries[int(key)]
            for part in parse(torch.cat((torch.tensor(list(header), dtype=torch.uint8), payload.cpu()))):
                values = part.values if factor == 1 else (part.values.to(payload.device) * factor).cpu()
                replayed[part.address[0]][part.start :][: values.numel()] = values
        for name, gradient in final.items():
            assert torch.equal(as_bytes(replayed[name]), as_bytes(gradient.cpu().resolve_neg())), name
        return set(missing)

    def groups_at(self, parameter: int, element: int) -> set[int]:
        name = list(self.shard.tensors)[parameter]
        return {
            group
            for group, pieces in enumerate(self.layout.groups)
            for piece in pieces
            if piece.name == name and piece.start <= element < piece.stop
        }


def check_random_changes(seed: int, device: str, max_elements: int) -> None:
    """Scaled gradients are not sent again, and a flipped bit makes exactly its group miss."""
    chooser = random.Random(seed)
    torch.manual_seed(seed)
    dtypes = ([torch.float32], [torch.bfloat16], [torch.float64], [torch.float32, torch.bfloat16])[seed % 4]
    sizes = [0, 1, *(chooser.randrange(1, chooser.choice((9, max_elements))) for _ in range(9)), max_elements]
    tensors = [torch.zeros(size, dtype=chooser.choice(dtypes), device=device) for size in sizes]
    sent = SentGradients([*tensors, torch.zeros(5, 3, dtype=dtypes[0], device=device).t()])
    for factor in (1.0, 0.375, -3.0):
        position = chooser.randrange(1, len(sizes))
        element = chooser.choice((0, sizes[position] - 1, chooser.randrange(sizes[position])))

        def scale(gradients: list[Tensor], factor: float = factor) -> None:
            torch._foreach_mul_(gradients, factor)

        def flip(gradients: list[Tensor], position: int = position, element: int = element) -> None:
            scale(gradients)
            as_bytes(gradients[position][element])[-1] ^= 128

        assert sent.step(scale) == set(), (seed, factor)
        assert sent.step(flip) == sent.groups_at(position, element), (seed, factor)


def check_zeros(device: str) -> None:
    """Zeros hide neither the factor nor a changed sign."""
    sent = SentGradients([torch.zeros(6000, device=device), torch.zeros(2, device=device)])

    def only_the_bias(parameter: Tensor) -> Tensor:
        return torch.full_like(parameter, parameter.numel() == 2)

    assert sent.step(weight=torch.zeros_like) == set()
    assert sent.step(lambda gradients: gradients[0][5].neg_(), torch.zeros_like) == {0}
    assert sent.step(lambda gradients: torch._foreach_mul_(gradients, 0.25), only_the_bias) == set()
