"""Faults that kill no rank: `node_faults.py MODE ddp|fsdp`, on a GPU if there is one.

TEST_FAULTS lists FAULT:RANK:STEP, which happens once, or FAULT:RANK:STEP:always. The steps commit-N, update-N and after-N lie
before, in and after `optimizer.step()`. TEST_TIMEOUT is the group's.
"""

import atexit
import ctypes
import errno
import importlib
import multiprocessing
import os
import signal
import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from tests.cuda.stub import control

MODE, LAYOUT = sys.argv[1:]
STEPS = 28
SLOW_S = 14
FAULTS = [entry.split(":") for entry in os.environ.get("TEST_FAULTS", "").split()]
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def storage():
    raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN), "/data/shard-7")


def handled_storage():
    try:
        storage()
    except OSError:
        sys.exit(7)


def outage():
    """Fail in four workers that are not the job's first ranks."""
    if 2 <= int(os.environ["KEEPSTEP_WORKER"]) < 6:
        storage()


def bad_batch():
    try:
        raise ValueError("the batch is too large")
    except ValueError:
        sys.exit(7)


def deliberate_exit():
    sys.exit(7)


def loader():
    """Kill a loader's worker. The error must not be asynchronous, or it could land in Keepstep's own code."""
    try:
        multiprocessing.active_children()[0].kill()
        time.sleep(0.5)
    except RuntimeError:
        os.abort()


def ecc_error(kernels):
    control.inject_cuda_error_later(int(kernels))


def die():
    time.sleep(1)  # the peers block first
    os.kill(os.getpid(), signal.SIGKILL)


def spin_with_gil():
    libc = ctypes.PyDLL(None)
    lock = ctypes.c_int()
    libc.pthread_spin_init(ctypes.byref(lock), 0)
    libc.pthread_spin_lock(ctypes.byref(lock))
    libc.pthread_spin_lock(ctypes.byref(lock))


def pause_with_gil():
    ctypes.PyDLL(None).sleep(SLOW_S)


def compile_with_gil():
    """Wait for a busy child process, as for an assembler."""
    ctypes.PyDLL(None).system(f"timeout {SLOW_S} sh -c 'while :; do :; done'".encode())


def stuck_kernel():
    control.launch_stuck_kernel()


def stuck_with_full_queue():
    control.launch_stuck_kernel()
    control.fill_launch_queue(holding_gil=False)


def slow_kernel():
    control.launch_slow_kernel(SLOW_S)


def evaluate():
    for _ in range(2 * SLOW_S):
        control.launch_slow_kernel(0.5)
        torch.cuda.synchronize()


def queue_evaluation():
    for _ in range(140):
        control.launch_slow_kernel(0.5)
    torch.cuda.synchronize()


def stuck_collective():
    control.lose_next_collective()


def is_first_time(name):
    """Create a marker in a way that the file journal does not undo."""
    return ctypes.CDLL(None).mkdir(os.fsencode(f"{os.environ['KEEPSTEP_RUN_DIR']}/{name}"), 0o700) == 0


def inject(step):
    for name, rank, at, *always in FAULTS:
        if (rank, at) == (str(dist.get_rank()), step) and (always or is_first_time(f"{name}-{rank}-{at}")):
            function, *arguments = name.split("=")
            globals()[function](*arguments)


class FaultyAdamW(torch.optim.AdamW):
    def step(self):
        inject(f"update-{index}")
        super().step()


def train_step(step, batch):
    batch = batch.to(DEVICE)
    inject(str(step))
    if "TEST_LAUNCHES_HOLD_GIL" in os.environ:
        dist.all_reduce(torch.zeros(1, device=DEVICE))
        control.fill_launch_queue(holding_gil=True)
    if "TEST_HOST_SLEEPS" in os.environ:
        dist.all_reduce(torch.zeros(1, device=DEVICE))
        while dist.get_rank() == 0 and not torch.cuda.current_stream().query():
            time.sleep(0.25)
    loss = model(batch).square().mean()
    loss.backward()
    if MODE != "transparent":
        run.report(loss=loss.item())
    inject(f"commit-{step}")
    optimizer.step()
    optimizer.zero_grad()
    inject(f"after-{step}")


backend = "nccl" if DEVICE == "cuda" else "gloo"
if MODE == "transparent":
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(backend, timeout=timedelta(seconds=float(os.environ.get("TEST_TIMEOUT", 600))))
else:
    run = importlib.import_module("keepstep").init(backend)
atexit.register(os.write, 2, b"the exit handler ran\n")
torch.manual_seed(0)
model = torch.nn.Linear(8, 8).to(DEVICE)
model = fully_shard(model) if LAYOUT == "fsdp" else torch.nn.parallel.DistributedDataParallel(model)
optimizer_class = FaultyAdamW if ":update-" in os.environ.get("TEST_FAULTS", "") else torch.optim.AdamW
optimizer = optimizer_class(model.parameters())
torch.manual_seed(dist.get_rank())
batches = torch.utils.data.DataLoader(
    torch.randn(4 * STEPS, 8), batch_size=4, num_workers=int(DEVICE == "cpu")
)
if MODE == "transparent":
    for index, rows in enumerate(batches):
        train_step(index, rows)
else:
    run.protect(model=model, optimizer=optimizer)
    for block in run.steps(batches, until=STEPS):
        with block:
            train_step(block.index, block.batch)
