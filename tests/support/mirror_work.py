"""Counts what a mirror does in an unchanged step of transparent mode."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import torch
from torch import nn

import keepstep
from keepstep.worker.mirror.shard.shard import Shard
from tests.support.mirrored_rank import Rank
from tests.support.mirrors import mirror_nodes
from tests.support.work import LineCounter

_WAITING = ("writer.py", "clock.py", "host_memory.py")  # their work depends on timing


class MirrorLines(LineCounter):
    """Counts the lines in Keepstep that the training thread runs, other than those that wait."""

    def _trace(self, frame: FrameType, event: str, argument: object) -> Any:
        path = frame.f_code.co_filename
        is_counted = path.startswith(keepstep.__path__[0]) and not path.endswith(_WAITING)
        return super()._trace(frame, event, argument) if is_counted else None


class _OptimizerRank(Rank):
    def shard(self) -> Shard:
        return Shard({"optimizer": self.optimizers[0]})


@contextlib.contextmanager
def steady_step(tensors: int, device: str) -> Iterator[Callable[[Callable[[], Any]], None]]:
    """Yield a function that trains a step. It makes both calls of the commit point within `measuring()`."""

    def model() -> nn.Module:
        return nn.ParameterList(torch.ones(2, 8, device=device) for _ in range(tensors))

    def optimizers(model: nn.Module) -> list[torch.optim.Optimizer]:
        return [torch.optim.AdamW(model.parameters(), fused=True)]

    def step(measuring: Callable[[], Any]) -> None:
        parameters = list(rank.model)
        torch.autograd.backward(parameters, [gradient] * tensors)
        torch._foreach_mul_([parameter.grad for parameter in parameters], 0.375)
        with measuring():
            rank.mirror.remove_hooks()
            assert rank.mirror.log_update(rank.next_lineage, rank.optimizers[0]), rank.mirror.coverage
        rank.update()
        rank.model.zero_grad()
        rank.lineage = rank.next_lineage
        with measuring():
            rank.mirror.begin_step(rank.lineage)
        assert rank.mirror.digest

    gradient = torch.arange(16.0, device=device).view(2, 8)
    with mirror_nodes("a") as nodes, _OptimizerRank(nodes, optimizers, model, resumes_script=True) as rank:
        rank.start()
        for _ in range(11):  # until every group has had its turn with the current survey
            step(contextlib.nullcontext)
        yield step


def lines_in_a_step(step: Callable[[Callable[[], Any]], None]) -> int:
    counter = MirrorLines()

    @contextlib.contextmanager
    def counting() -> Iterator[None]:
        counter.start()
        try:
            yield
        finally:
            counter.stop()

    step(counting)
    return counter.lines
