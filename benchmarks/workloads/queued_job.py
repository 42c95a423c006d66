"""A job of step_cost.py, which reports when its host would launch each block's kernels.

The models have the modules and tensors of real ones, but hardly any arithmetic. So the training thread's CPU time is
about what a host needs to launch a step on a GPU.
"""

from __future__ import annotations

import argparse
import itertools
import json
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from benchmarks.workloads.host_clock import CollectorCounts, HostClock
from benchmarks.workloads.turns import end_turn

ROWS = 4096
VOCABULARY = 512
CONVOLUTIONS = 53
CONVOLUTIONS_PER_BLOCK = 4


class StepRecorder:
    """Records the host's times of each step, and reports them after each turn.

    The first step of a turn is left out. It finds cold caches, and Keepstep gives its census a share of the pause.

    Args:
        stall_s: CPU time to waste before each update of every other turn.
    """

    def __init__(self, address: str, turn_steps: int, stall_s: float) -> None:
        self.clock = HostClock()
        self._address = address
        self._turn_steps = turn_steps
        self._stall_s = stall_s
        self._collector = CollectorCounts(self.clock)
        self._turn = 1
        self._began_s = 0.0
        self._slept_s = 0.0
        self._times_s: list[float] = []
        self._steps: list[str] = []  # strings, which add next to nothing to a snapshot

    def launch(self, *_: object) -> None:
        self._times_s.append(round(self.clock.cpu_s() - self._began_s, 6))

    def after_forward(self, module: nn.Module, inputs: object, output: Tensor) -> None:
        self.launch()
        output.register_hook(self.launch)

    def end_step(self, loss: float) -> None:
        """Call after backward, where the script waits for the queue."""
        self.launch()
        self._steps.append(json.dumps([self._slept_s, self._times_s]))
        self._times_s.clear()
        if len(self._steps) > self._turn_steps:
            report = {"loss": loss, "steps": self._steps[1:], **self._collector.take()}
            end_turn(self._address, rank=dist.get_rank(), step=self._turn, **report)
            self._steps.clear()
            self._turn += 1
        self._began_s = self.clock.cpu_s()

    def update(self, optimizer: torch.optim.Optimizer) -> None:
        stalls_until_s = self.clock.cpu_s() + self._stall_s * (self._turn % 2)
        while self.clock.cpu_s() < stalls_until_s:
            pass
        asleep_s = self.clock.sleep_s()
        optimizer.step()
        self._slept_s = self.clock.sleep_s() - asleep_s
        self.launch()


@dataclass(frozen=True, slots=True)
class Training:
    """A model with its data. Each of `blocks` launches one kernel forward and one backward."""

    model: nn.Module
    blocks: list[nn.Module]
    optimizer: torch.optim.Optimizer
    data: TensorDataset


def vision() -> Training:
    """Return a network with the 53 convolutions and BatchNorm layers of ResNet-50."""
    layers: list[nn.Module] = []
    for index in range(CONVOLUTIONS):
        convolution = nn.Conv2d(8, 8, 3 if index % 3 == 1 else 1, padding="same", bias=False)
        layers += [convolution, nn.BatchNorm2d(8), nn.ReLU()]
    head = nn.Linear(8, 1100), nn.Linear(1100, 1000)  # Keepstep treats models under 4 MiB differently
    model = nn.parallel.DistributedDataParallel(
        nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), *head)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, foreach=True)
    data = TensorDataset(torch.randn(ROWS, 8, 4, 4), torch.randint(1000, (ROWS,)))
    return Training(model, layers[:: 3 * CONVOLUTIONS_PER_BLOCK], optimizer, data)


def llama(*, is_sharded: bool) -> Training:
    """Return a narrow Llama with the 32 layers and 291 parameters of the 7B model."""
    import transformers  # its objects would lengthen the vision job's garbage collections

    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=64,
        intermediate_size=256,
        num_hidden_layers=32,
        num_attention_heads=2,
        use_cache=False,
    )
    model: Any = transformers.LlamaForCausalLM(config)
    blocks = list(model.model.layers)
    if is_sharded:
        mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
        for module in (*blocks, model):
            fully_shard(module, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    tokens = torch.randint(VOCABULARY, (ROWS, 5))
    return Training(model, blocks, optimizer, TensorDataset(tokens[:, :-1], tokens[:, 1:]))


def hide_mirror(clock: HostClock) -> None:
    """Leave out the mirror's work. A CPU computes its checksums itself, and `mirrored_shard.py` has real sizes."""
    from keepstep.worker.mirror.mirror import ShardMirror

    ShardMirror._guarded = clock.hiding(ShardMirror._guarded)  # type: ignore[method-assign]


def main(address: str, workload: str, mode: str, turn_steps: int, stall_s: float) -> None:
    recorder = StepRecorder(address, turn_steps, stall_s)
    if workload == "llama_fsdp" and mode != "torchrun":
        hide_mirror(recorder.clock)
    if mode == "aware":
        import keepstep

        run = keepstep.init()
    else:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    training = vision() if workload == "vision" else llama(is_sharded=workload == "llama_fsdp")
    optimizer = training.optimizer
    for block in training.blocks:
        block.register_forward_hook(recorder.after_forward)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 100_000)
    sampler: DistributedSampler[Any] = DistributedSampler(training.data)
    loader = DataLoader(training.data, batch_size=2, sampler=sampler)

    def train(inputs: Tensor, labels: Tensor) -> None:
        output = training.model(inputs)
        logits = getattr(output, "logits", output)
        loss = nn.functional.cross_entropy(logits.flatten(0, -2), labels.flatten())
        loss.backward()
        recorder.end_step(loss.item())
        recorder.update(optimizer)
        scheduler.step()
        optimizer.zero_grad()

    if mode == "aware":
        run.protect(model=training.model, optimizer=optimizer, scheduler=scheduler)
        for step in run.steps(loader, epochs=1000):
            with step as batch:
                train(*batch)
    else:
        for epoch in itertools.count():
            sampler.set_epoch(epoch)
            for batch in loader:
                train(*batch)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address")
    parser.add_argument("workload", choices=["vision", "llama_ddp", "llama_fsdp"])
    parser.add_argument("mode", choices=["torchrun", "transparent", "aware"])
    parser.add_argument("turn_steps", type=int)
    parser.add_argument("stall_s", type=float)
    main(**vars(parser.parse_args()))
