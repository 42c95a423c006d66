"""Data that comes from suspended iterators: generators, itertools, an open text file and a streaming dataset."""

import argparse
import itertools
import random

import datasets
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

STEPS, WIDTH = 44, 8


def lines(path):
    while True:
        with open(path) as file:
            for number, line in enumerate(file):
                if number % dist.get_world_size() == dist.get_rank():
                    yield line


def shuffled(items, size, seed):
    generator, buffer = random.Random(seed), list(itertools.islice(items, size))
    for item in items:
        position = generator.randrange(size)
        yield buffer[position]
        buffer[position] = item


def packed(texts):
    tokens = []
    for text in texts:
        tokens += text.encode()
        while len(tokens) >= WIDTH:
            block, tokens = tokens[:WIDTH], tokens[WIDTH:]
            yield torch.tensor(block) / 128


class Noise(IterableDataset):
    def __iter__(self):
        for _ in range(30):
            yield torch.randn(WIDTH)  # from the generator that dropout uses


def forever(loader):
    while True:
        yield from loader


def features(row):
    return {"x": [(row["n"] * k % 17) / 17 for k in range(WIDTH)]}


def main(args):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    model = nn.parallel.DistributedDataParallel(
        nn.Sequential(nn.Linear(WIDTH, 16), nn.Dropout(), nn.Linear(16, 1))
    )
    optimizer = torch.optim.Adam(model.parameters())

    text = packed(shuffled(lines("corpus.txt"), 5, rank))
    noise = forever(DataLoader(Noise(), batch_size=4))
    if args.source == "memory":
        stream = datasets.Dataset.from_dict({"n": list(range(60))}).to_iterable_dataset(num_shards=4)
    else:
        stream = datasets.load_dataset("json", data_files="rows-*.jsonl", split="train", streaming=True)
    stream = stream.shuffle(seed=rank, buffer_size=7).map(features).with_format("torch")
    loaders = [
        DataLoader(stream, batch_size=4),
        DataLoader(stream, 4, num_workers=2, persistent_workers=True),
    ]
    rates = itertools.cycle([1e-2, 3e-3, 1e-3])

    step = 0
    with open("weights.txt") as weights, open(f"log{rank}.txt", "w") as log:
        for epoch in itertools.count():
            stream.set_epoch(epoch)
            for first, second, weight in zip(*loaders, weights, strict=False):
                inputs = torch.cat(
                    [torch.stack([next(text), next(text)]), next(noise), first["x"], second["x"]]
                )
                loss = float(weight) * (model(inputs) - inputs.mean(1, keepdim=True)).square().mean()
                optimizer.param_groups[0]["lr"] = next(rates)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                print(epoch, step, loss.item(), file=log)
                step += 1
                if step == STEPS:
                    return


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--source", choices=["memory", "files"], default="files")
    main(parser.parse_args())
    dist.destroy_process_group()
