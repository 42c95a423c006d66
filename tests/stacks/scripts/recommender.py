"""TorchRec's DLRM with sharded tables that FBGEMM updates during backward."""

import argparse
import hashlib

import torch
import torch.distributed as dist
from torch.distributed._shard.sharded_tensor import ShardedTensor
from torchrec import EmbeddingBagCollection, EmbeddingBagConfig, KeyedJaggedTensor
from torchrec.datasets.utils import Batch
from torchrec.distributed import DistributedModelParallel, TrainPipelineSparseDist
from torchrec.distributed.planner import EmbeddingShardingPlanner, ParameterConstraints, Topology
from torchrec.models.dlrm import DLRM, DLRMTrain
from torchrec.optim.apply_optimizer_in_backward import apply_optimizer_in_backward
from torchrec.optim.keyed import CombinedOptimizer, KeyedOptimizerWrapper
from torchrec.optim.optimizers import in_backward_optimizer_filter

from tests.transparent.scripts.marks import mark

EPOCHS = 2
STEPS = 22
BATCH = 8
WIDTH = 16

parser = argparse.ArgumentParser()
parser.add_argument("--rows", type=int, default=20_000)
parser.add_argument("--pipeline", action="store_true")
parser.add_argument("--shardings", nargs="+", default=["table_wise", "table_wise", "column_wise"])
args = parser.parse_args()

dist.init_process_group("gloo")
device = torch.device("cpu")
torch.manual_seed(dist.get_rank())
constraints = {
    f"table{index}": ParameterConstraints(sharding_types=[sharding], min_partition=WIDTH // 2)
    for index, sharding in enumerate(args.shardings)
}
names = list(constraints)
tables = EmbeddingBagCollection(
    [EmbeddingBagConfig(args.rows, WIDTH, name=name, feature_names=[name]) for name in names],
    device=torch.device("meta"),
)
apply_optimizer_in_backward(torch.optim.Adagrad, tables.parameters(), {"lr": 0.1})
model = DLRMTrain(DLRM(tables, 4, [WIDTH], [8, 1], dense_device=device))
planner = EmbeddingShardingPlanner(Topology(dist.get_world_size(), "cpu"), constraints=constraints)
model = DistributedModelParallel(model, device=device, plan=planner.collective_plan(model))
dense = KeyedOptimizerWrapper(
    dict(in_backward_optimizer_filter(model.named_parameters())), lambda weights: torch.optim.Adagrad(weights)
)
optimizer = CombinedOptimizer([model.fused_optimizer, dense])
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / STEPS)
model.module.model.over_arch.register_forward_hook(lambda *_: mark("forward"))
model.module.model.over_arch.register_full_backward_hook(lambda *_: mark("backward"))
optimizer.register_step_pre_hook(lambda *_: mark("reduced"))


def make_batches():
    for _ in range(STEPS):
        lengths = torch.randint(1, 4, (len(names) * BATCH,))
        rows = torch.randint(50, (int(lengths.sum()),)) * (args.rows // 51) + 7  # so that rows recur
        features = KeyedJaggedTensor.from_lengths_sync(names, rows, lengths)
        yield Batch(torch.randn(BATCH, 4), features, torch.randint(2, (BATCH,)))


pipeline = TrainPipelineSparseDist(model, optimizer, device) if args.pipeline else None
for _ in range(EPOCHS):
    batches = make_batches()
    for _ in range(STEPS):
        if pipeline:
            pipeline.progress(batches)
        else:
            optimizer.zero_grad()
            model(next(batches))[0].backward()
            optimizer.step()
        scheduler.step()
        mark("updated")

with open(f"weights-{dist.get_rank()}.txt", "w") as file:
    for name, value in model.state_dict().items():
        is_sharded = isinstance(value, ShardedTensor)
        for tensor in [shard.tensor for shard in value.local_shards()] if is_sharded else [value]:
            print(name, hashlib.sha256(tensor.detach().numpy().tobytes()).hexdigest(), file=file)
dist.destroy_process_group()
