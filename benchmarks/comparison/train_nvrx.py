"""The plain script with NVRx's in-job restart: `ft_launcher` restarts all ranks from rank 0's checkpoint.

Each step is a section. A rank's monitor kills the rank if the section exceeds its timeout.
"""

import torch
import torch.distributed as dist
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from nvidia_resiliency_ext.fault_tolerance import RankMonitorClient
from torch.nn.parallel import DistributedDataParallel

from benchmarks.comparison.shared import FOLDER, GPT, SAVE_EVERY, SEED, STEPS, StepLog, Text


def main() -> None:
    text, log = Text(), StepLog()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    monitor = RankMonitorClient()
    monitor.init_workload_monitoring()
    torch.manual_seed(SEED)
    model = DistributedDataParallel(GPT())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    saved = FOLDER / "checkpoint.pt"
    first = 0
    if saved.exists():
        state = torch.load(saved)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        first = state["step"]
    for step in range(first, STEPS):
        monitor.start_section("step")
        log.begin()
        x, y = text.batch(step, rank)
        loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        log.end(step, rank, loss)
        monitor.end_section("step")
        if (step + 1) % SAVE_EVERY == 0 and rank == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}
            torch.save(state, saved.with_suffix(".new"))
            saved.with_suffix(".new").rename(saved)
    monitor.shutdown_workload_monitoring()


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
