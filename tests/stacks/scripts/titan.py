"""torchtitan's own trainer and flags, with smaller debug models and CPU versions of what needs a GPU."""

import dataclasses
import functools
import os
import sys
import types
from unittest import mock

import datasets
import torch
from torch.distributed.fsdp import FSDPModule
from torch.nn.attention.flex_attention import create_block_mask

from tests.transparent.scripts.marks import mark

CPU = types.SimpleNamespace(
    **dict.fromkeys(("set_device", "synchronize", "empty_cache", "reset_peak_memory_stats"), lambda *_: None),
    current_device=lambda: 0,
    get_device_name=lambda _: "cpu",
    get_device_properties=lambda _: types.SimpleNamespace(total_memory=1 << 30),
    memory_stats=lambda _: {},
)


def import_for_cpus():
    torch.compile(abs)  # imports the compiler, which must not find the stand-in for Triton

    triton = types.ModuleType("triton")
    vars(triton).update(jit=lambda kernel: kernel, language=triton, constexpr=int)
    sys.modules.update({"triton": triton, "triton.language": triton})
    with mock.patch.multiple(
        torch._utils, _get_available_device_type=lambda: "cpu", _get_device_module=lambda _: CPU
    ):
        from torchtitan.models.moe import kernels
    del sys.modules["triton"], sys.modules["triton.language"]
    kernels.fill_indices_wrapper = kernels.fill_indices_cpu


import_for_cpus()

from torchtitan import train  # noqa: E402
from torchtitan.components.metrics import MetricsProcessor  # noqa: E402
from torchtitan.models import attention  # noqa: E402
from torchtitan.models.gpt_oss import gptoss_configs  # noqa: E402
from torchtitan.models.llama3 import llama3_args  # noqa: E402
from torchtitan.models.moe import MoEArgs  # noqa: E402
from torchtitan.models.moe.moe import TokenChoiceTopKRouter  # noqa: E402
from torchtitan.models.qwen3 import qwen3_args  # noqa: E402

SMALL = {"dim": 16, "n_layers": 1, "n_heads": 2, "n_kv_heads": 2, "vocab_size": 64}
EXPERTS = MoEArgs(num_experts=4, top_k=2, num_shared_experts=0, use_grouped_mm=False)
llama3_args["small"] = dataclasses.replace(llama3_args["debugmodel"], **SMALL)
qwen3_args["small"] = dataclasses.replace(
    qwen3_args["debugmodel_moe"], **SMALL, head_dim=8, moe_inter_dim=16, moe_args=EXPERTS
)
gptoss_configs["small"] = dataclasses.replace(
    gptoss_configs["debugmodel"], **SMALL, head_dim=8, moe_inter_dim=16, sliding_window_size=8
)
logged = []
histc, log, set_factor = torch.histc, MetricsProcessor.log, FSDPModule.set_gradient_divide_factor
init_router = TokenChoiceTopKRouter.init_weights


def set_factor_without_premul_sum(self, factor):  # gloo lacks that reduction
    set_factor(self, factor)
    self.set_force_sum_reduction_for_comms(True)


def dense_attention(query, key, value, *, block_mask, scale, **_):
    """Stand in for FlexAttention, which has no backward pass on CPUs."""
    positions = torch.arange(query.shape[-2])
    first = torch.tensor(0)  # the mask is the same for all samples and heads
    visible = block_mask.mask_mod(first, first, positions[:, None], positions)
    scores = (query @ key.mT * scale).masked_fill(~visible, -torch.inf)
    return scores.softmax(-1) @ value, scores.logsumexp(-1)


def init_router_with_bias(self, init_std):
    """torchtitan 0.2.2 leaves the bias of gpt-oss's router uninitialized, so its runs are not reproducible."""
    init_router(self, init_std)
    if self.gate.bias is not None:
        torch.nn.init.zeros_(self.gate.bias)


def log_exactly(self, *values, **more):
    log(self, *values, **more)
    logged.append(f"{values} {more}\n")


class Trainer(train.Trainer):
    def forward_backward_step(self, **batch):
        loss = super().forward_backward_step(**batch)
        mark("reduced")
        if (self.step - 1) % self.job_config.checkpoint.interval == 0:
            mark("saved")
        return loss


torch.histc = lambda values, **options: histc(values.float(), **options).to(values.dtype)
MetricsProcessor.log, FSDPModule.set_gradient_divide_factor = log_exactly, set_factor_without_premul_sum
attention.FlexAttentionWrapper._compiled_flex_attn = dense_attention
# A CUDA build of PyTorch puts the mask on a GPU by default, even if the machine has none.
attention._compiled_create_block_mask = functools.partial(create_block_mask, device="cpu")
TokenChoiceTopKRouter.init_weights = init_router_with_bias
datasets.config.HF_DATASETS_CACHE = os.path.abspath(os.environ["HF_DATASETS_CACHE"])  # it is preloaded
train.main(Trainer)
with open(f"losses-{os.environ['RANK']}.txt", "w") as file:
    file.writelines(logged)
