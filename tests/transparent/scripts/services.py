"""Reads from a server and serves metrics. Usage: services.py URL METRICS_PORT [OPTION...]

register, register-in-thread, register-by-curl: every process tells the server that it has started.
work: each rank takes its labels from a queue, and posts its loss.
large: with that, rank 1 also takes an item that is too large to record.
unrecorded: rank 0 takes an item in each step but the first, with a client whose answers are not recorded.
sharded: use FSDP.
long: train for 60 steps.
"""

import concurrent.futures
import subprocess
import sys
import urllib.request

import httpx
import prometheus_client
import requests
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from tests.transparent.scripts.marks import mark

url, port, *options = sys.argv[1:]
if "register" in options:
    requests.post(f"{url}/register", timeout=60)
if "register-in-thread" in options:
    concurrent.futures.ThreadPoolExecutor().submit(requests.post, f"{url}/register").result()
if "register-by-curl" in options:
    subprocess.run(["curl", "-sd", "1", f"{url}/register"], check=True)


class Images(torch.utils.data.Dataset):
    def __len__(self):
        return 60 if "long" in options else 16

    def __getitem__(self, index):
        with urllib.request.urlopen(f"{url}/files/{index}.jpg") as image:
            return torch.full((4,), index / len(image.read()))


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
torch.hub.download_url_to_file(f"{url}/files/weights", f"weights-{rank}", progress=False)
if rank == 1:
    prometheus_client.start_http_server(int(port), addr="127.0.0.1")
parallelize = fully_shard if "sharded" in options else torch.nn.parallel.DistributedDataParallel
model = parallelize(torch.nn.Linear(4, 4))
optimizer = torch.optim.Adam(model.parameters())
session = requests.Session()
for step, batch in enumerate(torch.utils.data.DataLoader(Images(), num_workers=1)):
    label = len(session.get(f"{url}/files/{step}.txt").content)
    if "work" in options:
        response = session.get(f"{url}/{rank}/next.npy")
        label += int(response.text)
        if "large" in options and rank == 1 and step > 0:
            label += int(session.post(f"{url}/large").text)
        mark("taken")
    if "unrecorded" in options and rank == 0 and step > 0:
        httpx.get(f"{url}/next.npy")
    for _ in range(6):  # with FSDP, enough collectives that the log is trimmed
        loss = (model(batch) - label).square().mean()
        loss.backward()
    if "work" in options:
        session.post(f"{url}/{rank}/metrics", json={"loss": loss.item()})
        mark("posted")
    optimizer.step()
    optimizer.zero_grad()
