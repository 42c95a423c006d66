"""Uses the default store and clients at MASTER_PORT. Arguments: the steps, those that use the store, and a variant."""

import os
import subprocess
import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.nn.parallel import DistributedDataParallel

STEPS = int(sys.argv[1])
STORE_STEPS = [int(step) for step in sys.argv[2].split(",")]
VARIANT = sys.argv[3] if len(sys.argv) > 3 else ""
SHORT = timedelta(milliseconds=50)
answers = []


class Subclass(dist.TCPStore):
    pass


def connect(kind=dist.TCPStore, **options):
    return kind(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), **options)


def ask(store, method, *arguments, **options):
    try:
        answer = getattr(store, method)(*arguments, **options)
    except (RuntimeError, TypeError, AttributeError) as error:
        answer = type(error).__name__
    answers.append((method, sorted(answer) if method == "list_keys" else answer))


def use_every_method(parent, prefix):
    store = dist.PrefixStore(f"{prefix}{rank}", parent).clone()
    ask(store, "set", "a", b"\xff\0")
    ask(store, "set", "a", 1)
    ask(store, "append", "a", "more")
    ask(store, "multi_set", ["b", "c"], ["1", ""])
    ask(store, "add", "b", 2)
    ask(store, "compare_set", "b", "3", "4")
    ask(store, "compare_set", "absent", "3", "4")
    ask(store, "multi_get", ["a", "b", "c"])
    ask(store, "delete_key", "c")
    ask(store, "check", ["a", "c"])
    ask(store, "list_keys")
    ask(store, "queue_push", "queue", "item")
    ask(store, "queue_len", "queue")
    ask(store, "queue_pop", "queue")
    ask(store, "queue_pop", key="queue", block=False)
    ask(store, "has_extended_api")
    ask(store, "wait", ["absent"], SHORT)
    store.set_timeout(SHORT)
    ask(store, "get", "absent")
    ask(parent, "barrier", prefix, size)
    answers.append((parent.timeout, store.timeout, store.num_keys() > 1))


rank = int(os.environ["RANK"])
size = int(os.environ["WORLD_SIZE"])
early, *_ = next(dist.rendezvous("env://"))
early.set(f"early{rank}", "yes")
if VARIANT == "early-read":
    ask(early, "get", "early0")
if VARIANT == "own":
    dist.init_process_group("gloo", store=dist.FileStore("rendezvous"), rank=rank, world_size=size)
else:
    dist.init_process_group("gloo", timeout=timedelta(seconds=200))
default = dist.distributed_c10d._get_default_store()
client = connect(Subclass if VARIANT == "subclass" else dist.TCPStore, is_master=rank == 0)
answers.append(isinstance(client, dist.TCPStore))
default.add("starts", 1)
if VARIANT != "own":
    use_every_method(default, "default")
    ask(client, "get", f"default_pg/0//default{rank}/a")
use_every_method(client, "client")
# A warm-up that gets other answers builds another model.
width = 2 + len(repr(answers)) % 29
if VARIANT == "queue":
    default.queue_push("work", "item")
if VARIANT == "large":
    default.multi_set(["first", "second"], [bytes(4 << 20)] * 2)
if VARIANT == "fork":
    if not (child := os.fork()):
        default.add("starts", 10)
        os._exit(0)
    os.waitpid(child, 0)

torch.manual_seed(0)
model = DistributedDataParallel(nn.Linear(width, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
count = 0
for step in range(STEPS):
    if step in STORE_STEPS and VARIANT == "late":
        # Rank 0 has passed the broadcast when rank 1 fails, and reads before a replacement would write again.
        if rank == 1:
            time.sleep(2)
            client.add("count", 1)
        dist.broadcast(torch.zeros(1), src=1)
        if rank == 1:
            mark("counted")
        time.sleep(2)
        count = client.add("count", 0)
    elif step in STORE_STEPS:
        if rank == 1:
            client.add("count", 1)
        dist.barrier()
        if rank == 1:
            mark("counted")
        dist.barrier()
        count = int(client.get("count")) + default.add("starts", 0)
        dist.barrier()
        mark("read")
        dist.barrier()
    model(torch.randn(4, width) + count + rank).square().mean().sqrt().backward()
    mark("reduced")
    optimizer.step()
    optimizer.zero_grad()

ask(early, "multi_get", ["early0", "early1", "client0/a", "client1/b", "count"])
ask(connect(), "check", ["client0/c"])
if VARIANT == "program" and rank == 1:
    program = (
        "import sys, torch.distributed as d; print(d.TCPStore(sys.argv[1], int(sys.argv[2])).get('count'))"
    )
    answers.append(subprocess.check_output([sys.executable, "-c", program, client.host, str(client.port)]))
with open(f"answers-{rank}.txt", "w") as file:
    file.writelines(f"{answer}\n" for answer in answers)
dist.destroy_process_group()
