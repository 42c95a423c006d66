"""Ways to shard and step an optimizer: `optimizer_patterns.py PATTERN STEPS [cuda]`. Each function below is a pattern."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.nn.parallel import DistributedDataParallel

from tests.stacks.scripts import whole_state
from tests.transparent.scripts.marks import mark

PATTERN, STEPS, DEVICE = sys.argv[1], int(sys.argv[2]), (*sys.argv[3:], "cpu")[0]
WIDTH, HIDDEN = 32, int(os.environ.get("HIDDEN", "129"))  # shards of an odd size are padded


def matrices_and_vectors(model):
    return [[parameter for parameter in model.parameters() if parameter.ndim == ndim] for ndim in (2, 1)]


def sharded(model, *shape):
    mesh = init_device_mesh(DEVICE, shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])
    for module in (model[0], model[2], model):
        fully_shard(module, mesh=mesh)
    return model


def one_group_at_a_time(model):
    matrices, vectors = matrices_and_vectors(sharded(model, ranks))
    optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "lr": 0.05}], foreach=False)
    groups = optimizer.param_groups

    def step():
        for group in groups:
            optimizer.param_groups = [group]
            optimizer.step()
            mark("within")
        optimizer.param_groups = groups

    return model, step


def one_parameter_at_a_time(model):
    """With replicas. The vectors have no optimizer state."""
    model = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, foreach=False)

    def step():
        for parameter in model.parameters():
            optimizer.param_groups[0].update(params=[parameter], momentum=0.9 * (parameter.ndim - 1))
            optimizer.step()
            optimizer.param_groups[0]["params"] = []
            mark("within")

    return model, step


class Wrapper(torch.optim.Optimizer):
    """Steps other optimizers, between calls of `before` and `after`."""

    def __init__(self, optimizers):
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        super().__init__([parameter for group in groups for parameter in group["params"]], {})
        self.optimizers, self.steps = optimizers, 0

    @torch.no_grad()
    def step(self):
        self.steps += 1
        self.before()
        for optimizer in self.optimizers:
            optimizer.step()
            mark("within")
        self.after()

    before = after = lambda self: None


class Lookahead(Wrapper):
    """Now and then does what no replay of its inner optimizer repeats."""

    def before(self):
        if self.steps % 4 == 0 and self.steps > 16:
            self.param_groups[0]["params"][0].grad.mul_(0.5)

    def after(self):
        for parameter in self.param_groups[0]["params"]:
            slow = self.state[parameter].setdefault("slow", parameter.clone())
            if self.steps % 11 == 0 and self.steps > 16:
                parameter.copy_(slow.lerp_(parameter, 0.5))


def container(model, wrapper=Wrapper):
    groups = matrices_and_vectors(sharded(model, ranks))
    return model, wrapper([torch.optim.AdamW(group, foreach=False) for group in groups]).step


def lookahead(model):
    return container(model, Lookahead)


def shared_state(model):
    inner = torch.optim.AdamW(sharded(model, ranks).parameters(), foreach=False)
    wrapper = Wrapper([inner])
    wrapper.state, wrapper.param_groups = inner.state, inner.param_groups
    return model, wrapper.step


def fsdp1(model, **options):
    device = torch.empty(0, device=DEVICE).device
    model = FullyShardedDataParallel(
        model,
        device_id=device,
        auto_wrap_policy=ModuleWrapPolicy([nn.Linear]),
        **options,
    )
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)

    def step():
        model.clip_grad_norm_(0.1)
        optimizer.step()
        mark("within")
        whole_state.record(len(losses), whole_state.of_fsdp1, model, optimizer)

    return model, step


def fsdp1_original_parameters(model):
    return fsdp1(model, use_orig_params=True)


def fsdp1_hybrid(model):
    mesh = init_device_mesh(DEVICE, (2, ranks // 2))
    groups = mesh.get_group(1), mesh.get_group(0)
    return fsdp1(model, sharding_strategy=ShardingStrategy.HYBRID_SHARD, process_group=groups)


def muon(model):
    """FSDP2 with two ranks, and HSDP with four. The optimizer that communicates is not the first."""
    matrices, vectors = matrices_and_vectors(sharded(model, *[2] * (ranks // 2)))
    first, second = torch.optim.AdamW(vectors, foreach=False), torch.optim.Muon(matrices, ns_steps=2)

    def step():
        first.step()
        second.step()
        mark("within")

    return model, step


class ShardedMomentum(torch.optim.Optimizer):
    """Each rank keeps the momentum of a slice of each parameter. It reduces and gathers by itself."""

    @torch.no_grad()
    def step(self, closure):
        with torch.enable_grad():
            closure()
        for parameter in self.param_groups[0]["params"]:
            dist.all_reduce(parameter.grad)
            pieces = parameter.view(-1).tensor_split(ranks)
            momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(pieces[rank]))
            torch.add(momentum * 0.9, parameter.grad.view(-1).tensor_split(ranks)[rank], out=momentum)
            pieces[rank].sub_(momentum, alpha=0.01)
            mark("within")
            for work in [dist.broadcast(piece, owner, async_op=True) for owner, piece in enumerate(pieces)]:
                work.wait()


def own_zero(model):
    optimizer = ShardedMomentum(model.parameters(), {})
    return model, lambda: optimizer.step(backward)


class OwnedMomentum(torch.optim.Optimizer):
    """Like distributed Muon: only the owner of a parameter has its state, and the collectives overlap."""

    @torch.no_grad()
    def step(self):
        parameters = self.param_groups[0]["params"]
        reducing = [dist.all_reduce(parameter.grad, async_op=True).get_future() for parameter in parameters]
        sharing = []
        for index, parameter in enumerate(parameters):
            reducing[index].wait()
            if index % ranks == rank:
                momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                parameter.sub_(momentum.lerp_(parameter.grad, 0.1), alpha=0.01)
            sharing.append(dist.broadcast(parameter, index % ranks, async_op=True).get_future())
        mark("within")
        torch.futures.collect_all(sharing).wait()


def owned_parameters(model):
    return model, OwnedMomentum(model.parameters(), {}).step


def native_module(model):
    """Like DeepSpeedCPUAdam, which would have to be compiled."""
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.kernels = torch._C
    return DistributedDataParallel(model), optimizer.step


def eight_bit(model):
    import bitsandbytes
    import torchao.optim

    first = torchao.optim.AdamW8bit(model[0].parameters())
    second = bitsandbytes.optim.AdamW8bit(model[2].parameters())

    def step():
        first.step()
        mark("within")
        second.step()
        assert first.state[model[0].weight]["exp_avg"].codes.dtype == torch.uint8
        assert second.state[model[2].weight]["state1"].dtype == torch.uint8

    return DistributedDataParallel(model), step


def eight_bit_sharded(model):
    import torchao.optim

    optimizer = torchao.optim.AdamW8bit(sharded(model, ranks).parameters())

    def step():
        optimizer.step()
        mark("within")
        assert optimizer.state[model[0].weight]["exp_avg"]._local_tensor.codes.dtype == torch.uint8

    return model, step


class ScaledSGD(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self, closure=None, scale=1.0, on_update=None):
        for parameter in self.param_groups[0]["params"]:
            parameter.sub_(parameter.grad, alpha=0.05 * scale)
            if on_update is not None:
                on_update(parameter)
        mark("within")


def late_argument(model):
    """The warm-up passes none, and the first replays would be right without it."""
    optimizer = ScaledSGD(sharded(model, ranks).parameters(), {})
    return model, lambda: optimizer.step(**({"scale": losses[-1]} if len(losses) > 18 else {}))


def callback(model):
    """With replicas, whose tensors do not show what the callback has done."""
    optimizer = ScaledSGD(model.parameters(), {})

    def step():
        optimizer.step(
            scale=1 / len(losses), on_update=lambda parameter: losses.append(parameter.sum().item())
        )

    return DistributedDataParallel(model), step


def backward():
    batch = torch.randn(4, WIDTH).to(DEVICE)
    loss = (model(batch) - batch.flip(1)).square().mean()
    loss.backward()
    losses.append(loss.item())


if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
layers = nn.Sequential(nn.Linear(WIDTH, HIDDEN), nn.GELU(), nn.Linear(HIDDEN, WIDTH))
model, step = globals()[PATTERN](layers.to(DEVICE))
torch.manual_seed(rank)
losses = []
for _ in range(STEPS):
    backward()
    mark("reduced")
    step()
    model.zero_grad()
with open(f"losses-{rank}.txt", "w") as file:
    file.write(f"{losses}\n")
dist.destroy_process_group()
