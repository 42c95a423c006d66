"""Reads its data and writes its losses through descriptors that it keeps as integers."""

import os
import tempfile

import torch
import torch.distributed as dist


class Targets(torch.utils.data.Dataset):
    descriptor = None

    def __len__(self):
        return 40

    def __getitem__(self, index):
        if self.descriptor is None:
            self.descriptor = os.open("shard7", os.O_RDONLY)
        return os.pread(self.descriptor, 1, index)[0] / 255


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(10, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
names = sorted(name for name in os.listdir() if name.startswith("shard"))
# With this many, a number that is off by a few belongs to another shard, and causes no error.
shards = [os.open(name, os.O_RDONLY) for name in names]
wrapped = os.fdopen(os.open(names[0], os.O_RDONLY), "rb")
losses = os.open(f"losses{rank}.txt", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
stream = os.open(names[rank], os.O_RDONLY)
table = open(names[1], "rb", buffering=0)  # noqa: SIM115
number = table.fileno()
scratch, scratch_path = tempfile.mkstemp(dir=".")
os.write(scratch, bytes(range(40)))
console = os.dup(1)

for step, target in enumerate(torch.utils.data.DataLoader(Targets(), num_workers=1)):
    if step % 7 == 3:
        os.close(stream)
        stream = os.open(names[step + rank], os.O_RDONLY)
    data = os.pread(shards[len(names) // 2 + step % 3], 4, step) + os.read(stream, 3) + wrapped.read(1)
    data += os.read(number, 1) + os.pread(scratch, 1, step)
    assert table.tell() == step + 1 and os.path.sameopenfile(console, 1)
    loss = (model(torch.tensor(list(data)) / 255) - target).square().sum()
    loss.backward()
    os.write(losses, f"{step} {loss.item()}\n".encode())
    optimizer.step()
    optimizer.zero_grad()

for descriptor in (*shards, losses, stream, scratch, console):
    os.close(descriptor)
os.remove(scratch_path)
dist.destroy_process_group()
