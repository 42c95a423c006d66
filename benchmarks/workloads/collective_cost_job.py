"""An unmodified FSDP2 script with many collectives in its forward pass, as with tensor parallelism or ZeRO-3.

Arguments: the number of collectives to time of each kind, and a JSON file. For each kind, rank 0 writes there the
function calls of one collective and its mean CPU time.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

MEASURED_STEP = 6  # Keepstep's first steps have checks that are not repeated


def function_calls(collective: Callable[[], object]) -> list[str]:
    """Return the names of the Python and built-in functions that one collective calls."""
    names = []

    def note(frame: FrameType, event: str, function: object) -> None:
        if event == "call":
            names.append(frame.f_code.co_name)
        elif event == "c_call":
            names.append(getattr(function, "__name__", ""))

    sys.setprofile(note)
    collective()
    sys.setprofile(None)
    return names


def background_cpu_s() -> dict[int, float]:
    """Return the CPU time of each of Keepstep's threads, one of which checks that collectives have ended."""
    times_s = {}
    for thread in threading.enumerate():
        if thread.name.startswith("keepstep-") and thread.native_id is not None:
            try:
                statistics = Path(f"/proc/self/task/{thread.native_id}/schedstat").read_text()
            except OSError:  # it has just ended
                continue
            times_s[thread.native_id] = int(statistics.split()[0]) / 1e9
    return times_s


def mean_cpu_s(collective: Callable[[], object], count: int) -> float:
    """Return the CPU time per collective, in the calling thread and in Keepstep's own."""
    before_s = background_cpu_s()
    total_s = 0.0
    for _ in range(count):
        torch.cuda.current_stream().synchronize()  # the stub would make later calls wait for earlier ones
        began_s = time.thread_time()
        collective()
        total_s += time.thread_time() - began_s
    total_s += sum(cpu_s - before_s.get(thread, 0.0) for thread, cpu_s in background_cpu_s().items())
    return total_s / count


def measure(count: int, path: Path) -> None:
    shard = torch.zeros(4096, device="cuda")
    whole = torch.zeros(len(shard) * dist.get_world_size(), device="cuda")
    scalar = torch.zeros(1, device="cuda")

    def async_all_gather() -> None:
        work = dist.all_gather_into_tensor(whole, shard, async_op=True)
        assert work is not None
        work.wait()

    collectives: dict[str, Callable[[], object]] = {
        "all_reduce": lambda: dist.all_reduce(shard),
        "async_all_gather": async_all_gather,
        "reduce_scatter": lambda: dist.reduce_scatter_tensor(shard, whole),
        "scalar_all_reduce": lambda: dist.all_reduce(scalar),  # its result is recorded for warm-ups
    }
    results = {}
    for kind, collective in collectives.items():
        for _ in range(3):  # connects, and fills caches
            function_calls(collective)
        results[kind] = {"cpu_s": mean_cpu_s(collective, count), "calls": function_calls(collective)}
    if dist.get_rank() == 0:
        path.write_text(json.dumps(results))


class CommunicatingLayer(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(8, device="cuda"))

    def forward(self, step: int) -> torch.Tensor:
        if step == MEASURED_STEP:
            measure(int(sys.argv[1]), Path(sys.argv[2]))
        return self.weight.sum()


def main() -> None:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = CommunicatingLayer()
    fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(MEASURED_STEP + 4):
        model(step).backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
