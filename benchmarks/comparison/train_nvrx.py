"""The plain script with NVRx's in-process restart: survivors re-enter training and reserve ranks fill the
gaps.

State is restored from rank 0's checkpoint, as in NVRx's examples. `--host PORT` runs the store of the wrapper
and the process groups outside the ranks, so that rank 0 can fail like any other.
"""

import os
import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from nvidia_resiliency_ext import inprocess
from nvidia_resiliency_ext.inprocess.rank_assignment import FillGaps, MaxActiveWorldSize
from nvidia_resiliency_ext.inprocess.store import TCPStore
from torch.nn.parallel import DistributedDataParallel

from benchmarks.comparison.shared import FOLDER, GPT, SAVE_EVERY, SEED, STEPS, TIMEOUT_S, StepLog, Text


class OutsideStore(TCPStore):
    """A client of the store that `--host` runs."""

    TCP_STORE_HOST_RANK = -1


def main() -> None:
    text, log = Text(), StepLog()
    port = int(os.environ["MASTER_PORT"])
    store = dist.TCPStore("127.0.0.1", port, is_master=False)
    torch.manual_seed(SEED)
    net = GPT()
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3, fused=True)
    saved = FOLDER / "checkpoint.pt"

    def train(call: inprocess.CallWrapper = None) -> None:  # the wrapper puts itself there
        rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        dist.init_process_group(
            "gloo",
            store=dist.PrefixStore(f"groups-{call.iteration}", store),
            rank=rank,
            world_size=world_size,
            timeout=timedelta(seconds=TIMEOUT_S),
        )
        model = DistributedDataParallel(net)
        first = 0
        if saved.exists():
            state = torch.load(saved)
            net.load_state_dict(state["model"])
            optimizer.load_state_dict(state["optimizer"])
            first = state["step"]
        for step in range(first, STEPS):
            log.begin()
            x, y = text.batch(step, rank)
            loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            log.end(step, rank, loss)
            if (step + 1) % SAVE_EVERY == 0 and rank == 0:
                state = {"model": net.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}
                with call.atomic():
                    torch.save(state, saved.with_suffix(".new"))
                    saved.with_suffix(".new").rename(saved)

    s = timedelta(seconds=1)
    inprocess.Wrapper(
        store_factory=OutsideStore,
        store_kwargs={"host_name": "127.0.0.1", "port": port},
        rank_assignment=inprocess.Compose(MaxActiveWorldSize(int(os.environ["PEERS_RANKS"])), FillGaps()),
        monitor_thread_interval=0.1 * s,
        monitor_process_interval=0.1 * s,
        last_call_wait=0.1 * s,
        progress_watchdog_interval=0.25 * s,
        soft_timeout=5 * s,  # a reserve rank shares its store with a thread, and may wait for it for seconds
        hard_timeout=7 * s,
        heartbeat_timeout=10 * s,
        termination_grace_time=0.1 * s,
    )(train)()


if __name__ == "__main__":
    torch.set_num_threads(1)
    if sys.argv[1:2] == ["--host"]:
        host = dist.TCPStore("127.0.0.1", int(sys.argv[2]), is_master=True, wait_for_workers=False)
        while True:
            time.sleep(60)
    main()
