"""What the simulated ranks train: Llama 70B's table of tensors, in Megatron-Core's process groups.

Tensor parallelism spans a node, and the optimizer is distributed, so no two ranks hold the same state.
Each tensor has a few elements.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from keepstep.checkpoint.pieces import Piece, ShardPosition
from keepstep.core.replicas.table import PARAMETERS
from keepstep.transparent.tensors.peers import table_of
from keepstep.transparent.tensors.storages.layout import OptimizerValues, StorageLayout
from keepstep.worker.session.state_report import state_part

RANKS_PER_NODE = 8
_LAYERS = 80
_ELEMENTS = 4
_LAYER_WEIGHTS = (
    *(f"self_attn.{name}_proj" for name in "qkvo"),
    *(f"mlp.{name}_proj" for name in ("gate", "up", "down")),
    "input_layernorm",
    "post_attention_layernorm",
)


class ScriptGroup(NamedTuple):
    """A process group. If it `is_used`, each step runs collectives on it."""

    ranks: range
    uses_nccl: bool = True
    is_used: bool = False


def megatron_groups(rank: int, world_size: int) -> list[ScriptGroup]:
    """Return the world, and the 21 groups that `initialize_model_parallel()` gives a rank."""
    world = range(world_size)
    first_on_node = rank - rank % RANKS_PER_NODE
    tensor_parallel = range(first_on_node, first_on_node + RANKS_PER_NODE)
    data_parallel = range(rank % RANKS_PER_NODE, world_size, RANKS_PER_NODE)
    return [
        *[ScriptGroup(world, is_used=True)] * 2,
        *[ScriptGroup(world)] * 2,
        *[ScriptGroup(data_parallel, is_used=True)] * 2,
        ScriptGroup(data_parallel),
        *[ScriptGroup(data_parallel, uses_nccl=False)] * 3,
        *[ScriptGroup(tensor_parallel, is_used=True)] * 2,
        *[ScriptGroup(tensor_parallel)] * 5,
        *[ScriptGroup(range(rank, rank + 1))] * 5,
    ]


class ModelTable:
    """723 parameters with AdamW's state. All ranks share one instance, and never write to it."""

    def __init__(self) -> None:
        layers = [f"layers.{layer}.{name}" for layer in range(_LAYERS) for name in _LAYER_WEIGHTS]
        parameters = {
            f"{name}.weight": torch.nn.Parameter(torch.randn(_ELEMENTS))
            for name in ("embed_tokens", *layers, "norm", "lm_head")
        }
        self.optimizer = torch.optim.AdamW(parameters.values())
        for parameter in parameters.values():
            parameter.grad = torch.randn(_ELEMENTS)
        self.optimizer.step()
        self.weights = {name: parameter.detach() for name, parameter in parameters.items()}
        self.layout = StorageLayout(OptimizerValues({0: self.optimizer}))
        self.checksums = table_of(self.layout.regions)
        self.summary = state_part("", PARAMETERS, {}, self.weights)

    def pieces(self, rank: int) -> list[Piece]:
        """Return a rank's tensors in a checkpoint: its slice of each weight, and its flat shard of the optimizer."""
        position = ShardPosition((RANKS_PER_NODE * _ELEMENTS,), (rank % RANKS_PER_NODE * _ELEMENTS,), mesh=0)
        weights = [
            Piece(name, weight, (("model", name),), "model", position)
            for name, weight in self.weights.items()
        ]
        return [*weights, Piece("optimizer", torch.full((_ELEMENTS,), float(rank)), group="optimizer")]
