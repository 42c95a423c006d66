"""DDP training that records what its launcher has passed. With --spawn, it starts its own two ranks."""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist

PREFIXES = ("ACCELERATE_", "FSDP_", "CROSS_", "LT_", "LOCAL_SIZE", "FROM_", "PYTHONPATH")
total = 0.0


def train(rank, args):
    global total
    if "LT_CLI_USED" in os.environ:
        import lightning

        lightning.Fabric()
    elif args.spawn:
        os.environ["RANK"] = str(rank)
        dist.init_process_group("gloo", rank=rank, world_size=2)
    else:
        dist.init_process_group("gloo")
    torch.manual_seed(rank)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.rate)
    for batch in torch.utils.data.DataLoader(torch.randn(40, 4), batch_size=2, num_workers=args.workers):
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        total += loss.item()
    variables = sorted(item for item in os.environ.items() if item[0].startswith(PREFIXES))
    Path(f"result{rank}.txt").write_text(f"{__name__} {total}\n{args}\n{variables}\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--local_rank", "--local-rank", type=int)
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--spawn", action="store_true")
    args = parser.parse_args()
    args.rate = float(os.environ.get("FROM_SHELL", "0.01"))
    if args.spawn:
        Path("made-once").mkdir()
        torch.multiprocessing.spawn(train, (args,), nprocs=2)
        Path("made-once/copy.txt").write_text(Path("result1.txt").read_text())
    else:
        train(int(os.environ["RANK"]), args)
