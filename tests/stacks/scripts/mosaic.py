"""DDP on mosaicml-streaming, with downloads, a loaded state and five epochs: `mosaic.py WORKERS [persistent|seeds]`."""

import sys

import torch
import torch.distributed as dist

from tests.stacks.scripts.mosaic_library import streaming
from tests.transparent.scripts.marks import mark

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.AdamW(model.parameters())
seed = dist.get_rank() if "seeds" in sys.argv else 0
dataset = streaming.StreamingDataset(
    remote="remote", local="local", shuffle=True, shuffle_seed=seed, batch_size=4
)
loader = streaming.StreamingDataLoader(
    dataset, batch_size=4, num_workers=int(sys.argv[1]), persistent_workers="persistent" in sys.argv
)
if "seeds" not in sys.argv:
    loader.load_state_dict({"epoch": 1, "sample_in_epoch": 16, "num_canonical_nodes": 2, "shuffle_seed": 5})
seen = []
for _ in range(5):
    mark("epoch")
    for batch in loader:
        model(batch["x"].float()[:, None]).square().mean().backward()
        mark("reduced")
        optimizer.step()
        optimizer.zero_grad()
        seen.append(f"{batch['x'].tolist()} {loader.state_dict()}\n")
with open(f"seen-{dist.get_rank()}.txt", "w") as file:
    file.writelines(seen)
dist.barrier()
