"""A deterministic training loop with switches. It uses Keepstep's API only with `--model-aware`."""

import argparse
import os

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.nn.parallel import DistributedDataParallel
from torch.optim import swa_utils
from torch.utils.data import DataLoader, DistributedSampler

from tests.cuda import hardware
from tests.cuda.gpu.scripts import gpu_errors, models

FREE_SHARE = 0.02  # of the GPU's memory, with --fill-memory

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", choices=["gpt", "lstm", "resnet"], default="gpt")
parser.add_argument("--width", type=int, default=128)
parser.add_argument("--depth", type=int, default=2)
parser.add_argument("--parallel", choices=["ddp", "fsdp1", "fsdp2", "hsdp", "zero"], default="ddp")
parser.add_argument("--precision", choices=["float32", "bfloat16", "float16"], default="bfloat16")
parser.add_argument("--steps", type=int, default=20)
parser.add_argument("--compile", metavar="MODE")
parser.add_argument(
    "--error", choices=gpu_errors.ERRORS, help="what the first worker of rank 1 does in step 6"
)
for switch in ("--fused", "--fill-memory", "--model-aware"):
    parser.add_argument(switch, action="store_true")
args = parser.parse_args()

if args.model_aware:
    import keepstep

    run = keepstep.init(backend="auto")
    device = run.device
else:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
torch.use_deterministic_algorithms(True)
torch.utils.deterministic.fill_uninitialized_memory = False  # on the stub, that would touch --fill-memory's
dtype = getattr(torch, args.precision)
is_vision = args.model == "resnet"

torch.manual_seed(0)
with device:
    model = net = models.build(args.model, args.width, args.depth)
if args.parallel in ("fsdp2", "hsdp"):
    shape = (2, dist.get_world_size() // 2) if args.parallel == "hsdp" else (dist.get_world_size(),)
    mesh = init_device_mesh("cuda", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])
    for module in (*net.blocks, net):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(dtype, torch.float32))
elif args.parallel == "fsdp1":
    model = FullyShardedDataParallel(net, auto_wrap_policy=ModuleWrapPolicy([models.Block]), device_id=device)
else:
    model = DistributedDataParallel(net)
if args.compile and hardware.uses_stub():
    # The stub runs no Triton kernels, and at a graph break Dynamo would trace its Python operators.
    net.blocks = torch.compile(net.blocks, backend="aot_eager", fullgraph=True)
elif args.compile:
    model = torch.compile(model, mode=args.compile)

if args.parallel == "zero":
    from torch.distributed.optim import ZeroRedundancyOptimizer

    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-3)
elif is_vision:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
else:
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=args.fused or None)
scaler = torch.amp.GradScaler(init_scale=1024, growth_interval=4, enabled=dtype == torch.float16)
average = (
    swa_utils.AveragedModel(net, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9)) if is_vision else None
)
data = models.dataset(args.model)
loader = DataLoader(
    data, 4, sampler=DistributedSampler(data), num_workers=2 * is_vision, pin_memory=is_vision
)
torch.manual_seed(1 + dist.get_rank())


def batches():
    for epoch in range(args.steps):
        loader.sampler.set_epoch(epoch)
        yield from loader


def train_step(step, batch, filler_bytes=0):
    inputs, targets = (part.to(device, non_blocking=True) for part in batch)
    # It stands for the activations of a large model.
    filler = torch.empty(filler_bytes, dtype=torch.uint8, device=device)
    with torch.autocast("cuda", dtype, enabled=dtype != torch.float32):
        loss = models.loss_of(models.backward_mark(model(inputs)), targets)
    if args.error and step == 6 and os.environ.get("KEEPSTEP_WORKER") == "1":
        gpu_errors.ERRORS[args.error]()
    scaler.scale(loss).backward()
    del filler
    if not is_vision and args.parallel != "fsdp1":
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    if average is not None:
        average.update_parameters(net)


if args.model_aware:
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(loader, until=args.steps):
        with step as batch:
            train_step(step.number, batch)
else:
    filler_bytes = 0
    for step, batch in zip(range(args.steps), batches(), strict=False):
        train_step(step, batch, filler_bytes)
        if args.fill_memory and step == 0:
            free_bytes, total_bytes = torch.cuda.mem_get_info()
            filler_bytes = free_bytes - int(FREE_SHARE * total_bytes)

if average is not None:  # the harness compares only the optimizer's parameters by itself
    tensors = (*average.parameters(), *net.buffers())
    with open(f"average-{dist.get_rank()}.txt", "w") as file:
        print([tensor.double().sum().item() for tensor in tensors], scaler.get_scale(), file=file)
dist.destroy_process_group()
