"""torchtitan's own recipes at a small size, for `-m torchtitan.train --module`. Only flash attention is replaced."""

import dataclasses
import functools
from unittest import mock

import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.config.transform import ContextParallelTransform, apply_transforms
from torchtitan.models.common.attention import VarlenInnerAttention, attention
from torchtitan.models.common.attention.cp_attention import UlyssesVarlenInnerAttention
from torchtitan.models.gpt_oss import flavors as gpt_oss_flavors
from torchtitan.models.llama3 import flavors as llama_flavors
from torchtitan_recipes.models import llama3
from torchtitan_recipes.models.llama3 import llama3_8b
from torchtitan_recipes.tests.models.gpt_oss import gpt_oss_debugmodel

WORDS = 64
STEPS = 44
PARALLEL_STEPS = 24


def dense_attention(query, key, value, starts, *_, scale, window_size, return_aux=None, **__):
    """Stand in for `varlen_attn`. Nothing is read back to the host, so a graph can capture it."""
    positions = torch.arange(len(query), device=query.device)
    documents = (positions[:, None] >= starts).sum(1)
    distances = positions[:, None] - positions
    visible = (documents[:, None] == documents) & (distances >= 0)
    if window_size[0] >= 0:
        visible = visible & (distances <= window_size[0])
    scores = query.transpose(0, 1) @ key.permute(1, 2, 0) * (scale or query.shape[-1] ** -0.5)
    scores = scores.masked_fill(~visible, -torch.inf)
    output = (scores.softmax(-1) @ value.transpose(0, 1)).transpose(0, 1).contiguous()
    return (output, scores.float().logsumexp(-1)) if return_aux else output


attention._varlen_attn = dense_attention
attention.activate_cuda_flash_attention_impl = lambda: None
attention.current_flash_attention_impl = lambda: "FA4"


def resized(module, name, **sizes):
    build = getattr(module, name)
    return mock.patch.object(module, name, lambda **arguments: build(**arguments | sizes))


def shortened(config, words=WORDS, steps=STEPS):
    model = config.model
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = words
    config.loss.loss_fn.global_vocab_size = words
    config.loss.num_chunks = 2
    config.hf_assets_path = "tokenizer"
    config.training.num_tokens_per_microbatch_per_dp_rank = model.max_context_length
    config.training.steps = steps
    config.metrics.log_freq = 1
    config.checkpointer = CheckpointManager.Config(interval=10, keep_latest_k=3)
    config.debug.seed = 0
    return config


def small_llama(length, heads, layers, **parallelism):
    small = functools.partial(llama_flavors._debugmodel, n_heads=heads)
    with (
        mock.patch.dict(llama_flavors.MODEL_FLAVORS, {"8B": (small, length)}),
        resized(llama_flavors, "_build_llama3_layers", n_layers=layers, hidden_dim=16),
        resized(llama3, "ParallelismConfig", **parallelism),
    ):
        config = llama3_8b(seq_len=length)
    source = config.dataloader.dataset.dataset.source
    source.path = "tests/assets/c4_test"
    source.name = None
    return config


def llama():
    """Llama 3 8B, with CUDA graphs, selective recomputation and a streamed dataset. It ends before its first trace."""
    return shortened(
        small_llama(256, heads=1, layers=1)
    )  # the comparison of repeated steps skips shorter batches


def tensor_and_fsdp():
    """Tensor parallelism includes sequence and loss parallelism. FSDP2 splits the tied embedding unevenly."""
    config = small_llama(16, heads=2, layers=1, tensor_parallel_degree=2)
    config.model.enable_weight_tying = True
    return shortened(config, words=62, steps=PARALLEL_STEPS)


def pipeline_and_context():
    """FSDP2 shards each stage over its context-parallel ranks."""
    config = small_llama(16, heads=2, layers=2, pipeline_parallel_degree=2, num_pp_microbatches=2)
    config.parallelism.context_parallel_degree = 2
    ulysses = ContextParallelTransform(
        inner_attention_map={VarlenInnerAttention: UlyssesVarlenInnerAttention}
    )
    return apply_transforms(shortened(config, words=63, steps=PARALLEL_STEPS), [ulysses])


def interleaved_pipeline_and_tensor():
    """Each rank has two stages. Without graphs, drills repeat its steps."""
    config = small_llama(
        16,
        heads=2,
        layers=2,
        pipeline_parallel_degree=2,
        pipeline_parallel_schedule="Interleaved1F1B",
        num_pp_microbatches=2,
        tensor_parallel_degree=2,
    )
    config.training.disable_accelerator_graphs = True
    return shortened(config, words=62, steps=PARALLEL_STEPS)


def gpt_oss():
    """Its recipe turns graphs off with expert parallelism, and reads a dataset by index in several threads."""
    with (
        resized(gpt_oss_flavors, "_build_gptoss_layers", n_layers=1, hidden_dim=16, num_experts=4, top_k=2),
        resized(gpt_oss_flavors, "_make_gptoss_attn_config", n_heads=1, n_kv_heads=1),
    ):
        config = gpt_oss_debugmodel(seq_len=16, parallelism=ParallelismConfig(expert_parallel_degree=2))
    return shortened(dataclasses.replace(config, metrics=llama3_8b().metrics))  # with TensorBoard
