"""An unmodified training script for one GPU, which `benchmarks/gpu.py` times from its output.

It does its imports, waits for the file `start` in its folder, and then trains until it is stopped. After the timed
steps, the file `record` there makes it record a timeline.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import torch
import torch._dynamo  # the first optimizer would import it, while the job has the GPU
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from benchmarks.workloads import gpu_models

MAX_WAIT_S = 1800.0
MAX_STEPS = 100_000  # frees the GPU eventually if the benchmark itself is killed


def report(kind: str, **values: object) -> None:
    print(f"report {json.dumps({'kind': kind, **values})}\n", end="", flush=True)


def repeated(inputs: Tensor, labels: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield one batch on the GPU again and again, so that no loader limits the steps."""
    batch = inputs.cuda(), labels.cuda()
    del inputs, labels
    while True:
        yield batch


class Vision:
    """ResNet-50 with DDP, bfloat16 autocast and SGD: batches of 384 images with 224 × 224 pixels."""

    def __init__(self, *, tiny: bool) -> None:
        with torch.device("cuda"):
            network = gpu_models.resnet(16, (1, 1, 1, 1)) if tiny else gpu_models.resnet()
        network.to(memory_format=torch.channels_last)
        self.model = nn.parallel.DistributedDataParallel(network)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        images, pixels = (2, 32) if tiny else (384, 224)
        self.batches = repeated(torch.randn(images, 3, pixels, pixels), torch.arange(images) % 10)

    def backward(self) -> Tensor:
        images, labels = next(self.batches)
        with torch.autocast("cuda", torch.bfloat16):
            loss = nn.functional.cross_entropy(self.model(images).float(), labels)
        loss.backward()
        return loss


class Llama:
    """A Llama with FSDP2 in bfloat16, clipping and fused AdamW: three batches of 8 × 2,048 tokens in each step."""

    def __init__(self, *, tiny: bool) -> None:
        size = gpu_models.LlamaSize(128, 2, 4096) if tiny else gpu_models.LlamaSize()
        with torch.device("cuda"):
            self.model, layers = gpu_models.llama(size)
        mesh = dist.init_device_mesh("cuda", (1,), mesh_dim_names=("shard",))
        for module in (*layers, self.model):
            fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)
        rows, length = (1, 8) if tiny else (8, 2048)
        tokens = torch.randint(size.vocabulary, (rows, length + 1))
        self.batches = repeated(tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous())

    def backward(self) -> Tensor:
        for _ in range(3):
            tokens, labels = next(self.batches)
            logits = self.model(tokens).logits
            loss = nn.functional.cross_entropy(logits.flatten(0, -2).float(), labels.flatten())
            del logits
            loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        return loss


def start_timeline(*, tiny: bool) -> torch.profiler.profile:
    """Start to record the GPU, and the operators and Python calls of all threads."""
    activities = [torch.profiler.ProfilerActivity.CPU]
    if not tiny:  # NVIDIA's profiling library crashes on the stub
        activities.append(torch.profiler.ProfilerActivity.CUDA)
    all_threads = torch._C._profiler._ExperimentalConfig(profile_all_threads=True)
    profiler = torch.profiler.profile(activities=activities, with_stack=True, experimental_config=all_threads)
    profiler.start()
    return profiler


def report_machine() -> None:
    versions = {"gpu": torch.cuda.get_device_name(), "cuda": torch.version.cuda}
    with contextlib.suppress(RuntimeError):  # the stub has no cuDNN
        versions["nccl"] = ".".join(map(str, torch.cuda.nccl.version()))
        versions["cudnn"] = str(torch.backends.cudnn.version())
    report("machine", versions=versions)


def wait_for_start(folder: Path) -> None:
    if torch.cuda.is_initialized():
        print(
            "warning: an import has initialized CUDA, while another job may be timed on the GPU", flush=True
        )
    deadline_s = time.monotonic() + MAX_WAIT_S
    while not (folder / "start").exists():
        if time.monotonic() > deadline_s:
            raise SystemExit(f"{folder / 'start'} did not appear within {MAX_WAIT_S:.0f} s")
        time.sleep(0.05)


def main(options: argparse.Namespace) -> None:
    wait_for_start(options.folder)
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    report_machine()
    torch.manual_seed(0)
    training = Vision(tiny=options.tiny) if options.workload == "vision" else Llama(tiny=options.tiny)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(training.optimizer, MAX_STEPS)
    last_timed = options.warm_up + options.timed
    profiler = None
    last_recorded = 0
    report("step", step=0, time_s=time.time(), pid=os.getpid())
    for step in range(1, MAX_STEPS):
        loss = training.backward()
        training.optimizer.step()
        training.optimizer.zero_grad()
        schedule.step()
        # Reading the loss waits for the GPU. Between two reads, torchrun's host can run ahead.
        if not options.warm_up < step < last_timed or (step - options.warm_up) % options.read_every == 0:
            report("step", step=step, loss=loss.item(), time_s=time.time(), pid=os.getpid())
        if step == last_timed:
            allocated_bytes = torch.cuda.max_memory_allocated()
            report("memory", allocated_bytes=allocated_bytes, reserved_bytes=torch.cuda.max_memory_reserved())
        if step > last_timed and not last_recorded and (options.folder / "record").exists():
            report("recording")
            last_recorded = step + options.recorded
            profiler = start_timeline(tiny=options.tiny)
        if profiler is not None and step == last_recorded:
            profiler.stop()
            profiler.export_chrome_trace(str(options.folder / "timeline.json"))
            profiler = None
            report("recorded")
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("workload", choices=["vision", "llama"])
    parser.add_argument("--warm-up", type=int, required=True, help="steps before the timed ones")
    parser.add_argument("--timed", type=int, required=True, help="steps that are timed")
    parser.add_argument("--read-every", type=int, required=True, help="timed steps between reads of the loss")
    parser.add_argument("--recorded", type=int, required=True, help="steps in a timeline")
    parser.add_argument("--tiny", action="store_true", help="sizes for the stub")
    parsed = parser.parse_args()
    if parsed.workload == "llama" and gpu_models.HAS_TRANSFORMERS:
        from transformers import LlamaForCausalLM  # noqa: F401  # takes seconds, which need no GPU
    main(parsed)
