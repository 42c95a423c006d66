"""The plain script with torchft. Each rank is its own replica group, and every step forms a quorum."""

import os
from datetime import timedelta
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch.distributed import TCPStore
from torchft import DistributedDataParallel, Manager, ProcessGroupGloo
from torchft.manager import WorldSizeMode

from benchmarks.comparison.shared import GPT, SEED, STEPS, TIMEOUT_S, StepLog, Text


def main() -> None:
    text, log = Text(), StepLog()
    store = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    torch.manual_seed(SEED)
    net = GPT()
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3, fused=True)

    def load(state: dict[str, Any]) -> None:
        net.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=TIMEOUT_S)),
        load_state_dict=load,
        state_dict=lambda: {"model": net.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=int(os.environ["PEERS_REPLICAS"]),
        world_size_mode=WorldSizeMode[os.environ["PEERS_MODE"]],
        rank=0,
        world_size=1,
        store_addr="localhost",
        store_port=store.port,
        replica_id=f"replica_{os.getpid()}",
        hostname="localhost",
        init_sync=False,  # all are seeded alike
    )
    model = DistributedDataParallel(manager, net)
    while manager.current_step() < STEPS:
        log.begin()
        manager.start_quorum()
        rank, step = manager.participating_rank(), manager.current_step()
        x, y = text.batch(step, rank or 0)
        loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
        loss.backward()
        if manager.should_commit():
            optimizer.step()
            log.end(step, rank or 0, loss, counts=rank is not None)
        optimizer.zero_grad()


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
    os._exit(0)  # the manager's threads do not end by themselves
