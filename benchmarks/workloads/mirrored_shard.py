"""Counts and times a mirror's work on the CUDA stub. Part of step_cost.py.

The mirrored ranks are one of eight FSDP2 shards of a 7B Llama, and the owners of the shared mirrors of two DDP jobs.
`python -m benchmarks.workloads.mirrored_shard STEPS FILE` writes the figures to a JSON file. The mirror is the real
one, and the tensors have their real sizes, which decide its path. Kernels are skipped, and what it sends is discarded.
"""

from __future__ import annotations

import collections
import functools
import json
import statistics
import sys
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from benchmarks.support.kernel_costs import LAUNCH_S, KernelCost
from benchmarks.support.kernel_queue import BACKWARD_SHARE, FORWARD_SHARE, Launch, drained_s
from benchmarks.support.skipped_kernels import SkippedKernels
from benchmarks.workloads.host_clock import HostClock
from keepstep.core.types import Attempt, Lineage
from keepstep.transparent.tensors.division import shard_of
from keepstep.worker.mirror.fingerprints import Fingerprinter, PendingFingerprints
from keepstep.worker.mirror.gradients import GradientLog
from keepstep.worker.mirror.mirror import ShardMirror
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.transport.bodies import Body
from keepstep.worker.mirror.transport.client import MirrorClient
from keepstep.worker.mirror.transport.delay import MirrorTraffic
from keepstep.worker.tensors.device_budget import budget_of

Shape = tuple[int, ...]

RANKS = 8
LOCAL_BYTES_PER_S = 20e9  # assumed from each GPU to host memory
WARM_UP_STEPS = 6  # the mirror tries its replay in the first updates, and learns when gradients are final
CHECKS = ((Fingerprinter, "take"), (PendingFingerprints, "read"), (GradientLog, "finish"))


@dataclass(frozen=True, slots=True, kw_only=True)
class MirroredModel:
    """A model's parameters by module, in float32. Forward and backward take `compute_s`."""

    modules: list[list[Shape]]
    compute_s: float
    is_sharded: bool
    optimizer: Callable[[list[nn.Parameter]], torch.optim.Optimizer]


def llama(*, layers: int, width: int, inner: int, is_sharded: bool) -> MirroredModel:
    layer: list[Shape] = [*[(width, width)] * 4, *[(inner, width)] * 2, (width, inner), (width,), (width,)]
    root: list[Shape] = [(32000, width), (width,), (32000, width)]
    optimizer = functools.partial(torch.optim.AdamW, fused=True)
    return MirroredModel(
        modules=[root, *[layer] * layers], compute_s=1.0, is_sharded=is_sharded, optimizer=optimizer
    )


def resnet50() -> MirroredModel:
    def normalized(outputs: int, inputs: int, size: int) -> list[Shape]:
        return [(outputs, inputs, size, size), (outputs,), (outputs,)]

    modules = [normalized(64, 3, 7)]
    inputs = 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for index in range(blocks):
            block = (
                normalized(width, inputs, 1) + normalized(width, width, 3) + normalized(4 * width, width, 1)
            )
            modules.append(block if index else block + normalized(4 * width, inputs, 1))
            inputs = 4 * width
    modules.append([(1000, inputs), (1000,)])
    optimizer = functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9, foreach=True)
    return MirroredModel(modules=modules, compute_s=0.1, is_sharded=False, optimizer=optimizer)


MODELS = {
    "shard": llama(layers=32, width=4096, inner=11008, is_sharded=True),
    "shared_vision": resnet50(),
    "shared_llama": llama(layers=16, width=2048, inner=5504, is_sharded=False),
}


class DiscardingAgent:
    """Stands for both `MirrorClient` and `MirrorWriter`, and acknowledges every entry at once."""

    failure = ""
    reason = ""
    peak_bytes = 0
    shares_memory = True

    def __init__(self) -> None:
        self.entries: dict[str, object] = {}
        self.traffic = MirrorTraffic()
        self.sent_bytes = 0
        self._ticket = 0

    def writer(self, *_: object) -> DiscardingAgent:
        return self

    def warn(self, text: str) -> None:
        raise SystemExit(f"the mirror has warned: {text}")

    def put(self, *_: object, **__: object) -> int:
        self._ticket += 1
        return self._ticket

    def add(self, key: str, body: Body, *, step: int) -> int:
        self.sent_bytes += body.size_bytes
        return self.put()

    def done(self, ticket: int) -> bool:
        return True

    def wait(self, *_: object) -> bool:
        return True

    def wake(self) -> None:
        pass

    def close(self, reason: str = "") -> None:
        pass


@dataclass(slots=True)
class StepCounts:
    """One step on the training thread. Only the mirror's calls advance the host's time.

    Attributes:
        launches: The fields of each `Launch`. The garbage collector ignores plain tuples of numbers, and would
            otherwise run more often for this benchmark's own objects.
        script_s: The GPU's time for the script's own kernels.
        totals: The figures of the whole mirror, and of its checks.
    """

    launches: list[tuple[float, float, bool]] = field(default_factory=list)
    script_s: float = 0.0
    totals: collections.defaultdict[str, float] = field(
        default_factory=lambda: collections.defaultdict(float)
    )


class MirrorMeter:
    """Charges the training thread's time and kernels to the parts of the mirror that are running."""

    def __init__(self) -> None:
        self.step = StepCounts()
        self._clock = HostClock()
        self._open: list[str] = []
        self._since_s = 0.0
        self._kernels = SkippedKernels(self._clock, self._on_launch)
        ShardMirror._guarded = self._charging("mirror", ShardMirror._guarded)  # type: ignore[method-assign]
        for owner, name in CHECKS:
            setattr(owner, name, self._charging("checks", getattr(owner, name)))

    def launch_for_script(self, kernel_s: float, *, is_awaited: bool = False) -> None:
        self.step.script_s += kernel_s
        self.step.launches.append((self.step.totals["mirror_ms"] / 1000, kernel_s, is_awaited))

    def _charging(self, part: str, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if part in self._open or threading.current_thread() is not threading.main_thread():
                return function(*args, **kwargs)
            self._charge()
            self._open.append(part)
            try:
                return function(*args, **kwargs)
            finally:
                self._charge()
                self._open.pop()

        return call

    def _charge(self, extra_s: float = 0.0) -> None:
        now_s = self._clock.cpu_s()
        for part in self._open:
            self.step.totals[f"{part}_ms"] += 1000 * (now_s - self._since_s + extra_s)
        self._since_s = now_s

    def _on_launch(self, cost: KernelCost, is_awaited: bool) -> None:
        if not self._open:
            self.launch_for_script(cost.device_s, is_awaited=is_awaited)
            return
        self._charge(extra_s=LAUNCH_S * max(0, cost.launches - 1))
        totals = self.step.totals
        self.step.launches.append((totals["mirror_ms"] / 1000, cost.device_s, is_awaited))
        for part in self._open:
            totals[f"{part}_kernels"] += cost.launches
            totals[f"{part}_waits"] += is_awaited
            totals[f"{part}_gb"] += cost.moved_bytes / 1e9
            totals[f"{part}_device_ms"] += 1000 * cost.device_s
        self._since_s = self._clock.cpu_s()


class MirroredRank:
    """A training loop that calls its mirror as transparent mode does, or else as model-aware mode does."""

    def __init__(self, meter: MirrorMeter, model: MirroredModel, *, is_transparent: bool) -> None:
        self._meter = meter
        self._model = model
        self._mesh = dist.init_device_mesh("cuda", (RANKS,))
        self._modules = [
            [nn.Parameter(self._placed(torch.empty(self._local(shape), device="cuda"))) for shape in shapes]
            for shapes in model.modules
        ]
        self._parameters = [parameter for module in self._modules for parameter in module]
        self._optimizer = model.optimizer(self._parameters)
        self._is_transparent = is_transparent
        self._lineage = Lineage()
        self.agent = DiscardingAgent()
        self.mirror = ShardMirror(
            cast(MirrorClient, self.agent),
            lambda: shard_of({"optimizer": self._optimizer}),
            CODEC,
            collectives=lambda: 0,
            on_change=lambda _: None,
            resumes_script=is_transparent,
            # DDP averages a gradient after its hook has run, so its mirror learns to send only at the barrier.
            during_backward=model.is_sharded,
        )
        self.mirror.assign("node", 0, 0)
        self.mirror.begin_step(self._lineage)

    @property
    def gradient_bytes(self) -> int:
        return sum(
            self._local(parameter.shape).numel() * parameter.itemsize for parameter in self._parameters
        )

    def train(self) -> StepCounts:
        """Run from the end of one backward pass to the end of the next, where the script reads its loss."""
        step = self._meter.step = StepCounts()
        self._update()
        self._meter.launch_for_script(FORWARD_SHARE * self._model.compute_s)
        self.backward()
        self._meter.launch_for_script(0.0, is_awaited=True)
        return step

    def backward(self) -> None:
        """Like FSDP2, make each module's gradients views of one new buffer, and call the parameters' hooks."""
        for module in reversed(self._modules):
            self._meter.launch_for_script(BACKWARD_SHARE * self._model.compute_s / len(self._modules))
            shapes = [self._local(parameter.shape) for parameter in module]
            sizes = [shape.numel() for shape in shapes]
            pieces = torch.empty(sum(sizes), device="cuda").split(sizes)
            for parameter, piece, shape in zip(module, pieces, shapes, strict=True):
                parameter.grad = self._placed(piece.view(shape))
                for hook in (parameter._post_accumulate_grad_hooks or {}).values():
                    hook(parameter)

    def _update(self) -> None:
        budget_of(torch.device("cuda", 0)).step_ended()
        self._lineage = self._lineage.extend(Attempt(generation=0, step=self._lineage.step))
        if self._is_transparent:
            self.mirror.remove_hooks()
        if not self.mirror.log_update(self._lineage, self._optimizer):
            raise SystemExit(f"the mirror does not cover the rank: {self.mirror.coverage}")
        self._optimizer.step()
        if not self._is_transparent:
            self._optimizer.zero_grad()
        self.mirror.begin_step(self._lineage)
        self._optimizer.zero_grad()

    def _placed(self, local: Tensor) -> Tensor:
        return DTensor.from_local(local, self._mesh, [Shard(0)]) if self._model.is_sharded else local

    def _local(self, shape: Iterable[int]) -> torch.Size:
        rows, *others = shape
        return torch.Size([rows // RANKS if self._model.is_sharded else rows, *others])


def mirror_figures(
    meter: MirrorMeter, model: MirroredModel, steps: int, *, is_transparent: bool
) -> dict[str, float]:
    """Return the means per step. `lost_ms` is the time that the mirror adds to a step on the queue."""
    rank = MirroredRank(meter, model, is_transparent=is_transparent)
    rank.backward()
    for _ in range(WARM_UP_STEPS):
        rank.train()
    rank.agent.sent_bytes = 0
    counts = [rank.train() for _ in range(steps)]
    # These would mean that the skipped kernels have led the mirror off the path of a healthy job.
    if rank.mirror.has_full_snapshots or rank.agent.sent_bytes > 2 * steps * rank.gradient_bytes:
        raise SystemExit(f"the mirror has sent more than the gradients and its bases: {rank.mirror.coverage}")
    rank.mirror.close()
    lost_ms = [1000 * (drained_s(map(Launch._make, step.launches)) - step.script_s) for step in counts]
    names = [
        f"{part}_{unit}"
        for part in ("checks", "mirror")
        for unit in ("ms", "kernels", "waits", "gb", "device_ms")
    ]
    figures = {name: statistics.fmean(step.totals[name] for step in counts) for name in names} | {
        "lost_ms": statistics.fmean(lost_ms),
        "slowest_lost_ms": max(lost_ms),
        "sent_gb": rank.agent.sent_bytes / steps / 1e9,
    }
    if not model.is_sharded:
        # The update waits until the gradients have reached the host. The bases are copied while the next step runs.
        figures["transfer_ms"] = 1000 * rank.gradient_bytes / LOCAL_BYTES_PER_S
        figures["added"] = (figures["lost_ms"] + figures["transfer_ms"]) / 1000 / model.compute_s
    return figures


def start_meter() -> MirrorMeter:
    """Make this process the first of `RANKS`. Call it once."""
    torch.cuda.set_device(0)
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=RANKS)
    return MirrorMeter()


def main(steps: int, output: Path) -> None:
    meter = start_meter()
    figures = {
        f"{job}_{mode}{name}": value
        for job, model in MODELS.items()
        for mode, is_transparent in (("", True), ("aware_", False))
        for name, value in mirror_figures(meter, model, steps, is_transparent=is_transparent).items()
    }
    output.write_text(json.dumps(figures, indent=2))


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]))
