"""Trains on rows from each kind of Arrow reader and from HDF5, in the training process and in a loader worker."""

import itertools
import sys

import datasets
import h5py
import pyarrow as pa
import pyarrow.parquet as pq
import torch
import torch.distributed as dist

FOLDER = sys.argv[1]


def parquet(shard):
    with pq.ParquetFile(f"{shard}.parquet") as file:
        yield from file.iter_batches(3, columns=["x"])


def row_groups(shard):
    with open(f"{shard}.parquet", "rb") as source:
        file = pq.ParquetFile(source)
        for group in range(file.metadata.num_row_groups):
            yield file.read_row_group(group)


def mapped(shard):
    with pa.memory_map(f"{shard}.arrow") as source:
        reader = pa.ipc.open_file(source)
        for number in range(reader.num_record_batches):
            yield reader.get_batch(number)


def stream(shard):
    with pa.OSFile(f"{shard}.stream") as source:
        yield from pa.ipc.open_stream(source)


def values(read):
    for shard in itertools.cycle(range(2)):
        for batch in read(f"{FOLDER}/{shard}"):
            yield from batch["x"].to_pylist()


class Rows(torch.utils.data.IterableDataset):
    def __init__(self):
        self.reader = pa.ipc.open_file(f"{FOLDER}/1.arrow")

    def __iter__(self):
        for value in values(parquet):
            yield value + self.reader.get_batch(0)["x"][1].as_py()


class Fields(torch.utils.data.Dataset):
    def __init__(self):
        self.values = h5py.File(f"{FOLDER}/fields.h5")["values"]

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        return self.values[index]


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 2))
optimizer = torch.optim.AdamW(model.parameters())
rows = datasets.Dataset.from_dict({"x": torch.rand(44).tolist(), "text": ["a", None, "bc", ""] * 11})
sources = [values(read) for read in (parquet, row_groups, mapped, stream)]
loader = torch.utils.data.DataLoader(Rows(), batch_size=3, num_workers=1)
fields = [torch.utils.data.DataLoader(Fields(), shuffle=True, num_workers=workers) for workers in (0, 1)]
for row, loaded, scale, shift in zip(rows, loader, *fields, strict=False):
    inputs = torch.tensor([row["x"], *map(next, sources), *loaded.tolist()])
    model(inputs * scale + shift).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
