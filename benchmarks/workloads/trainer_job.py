"""The job of transparent.py: Hugging Face Trainer with default arguments, which reports to the benchmark after each step."""

from __future__ import annotations

import argparse
import functools
import os
import random
import sys
import time
from collections.abc import Callable
from typing import Any

import accelerate
import transformers
from transformers.trainer_utils import get_last_checkpoint

from benchmarks.workloads.turns import end_turn

MODEL = "distilbert/distilgpt2"
BATCH, TOKENS, SAVE_STEPS = 2, 128, 20
DEEP_LAYERS, DEEP_WIDTH = 48, 192  # at full width, two ranks and a drill would need 30 GB

snapshot_s = [0.0]


def time_snapshots() -> None:
    """Add up what Keepstep spends on capturing and storing snapshots, and on guarding the tensors they name."""
    snapshots = sys.modules.get("keepstep.transparent.commit.snapshots")
    tensors = sys.modules.get("keepstep.transparent.tensors")
    if snapshots is None or tensors is None:
        return

    def timed(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(*args: Any) -> Any:
            began_s = time.perf_counter()
            result = method(*args)
            snapshot_s[0] += time.perf_counter() - began_s
            return result

        return call

    for owner, name in (
        (snapshots.RankSnapshots, "capture"),
        (snapshots.RankSnapshots, "store"),
        (tensors.TensorState, "before_update"),
        (tensors.TensorState, "after_update"),
    ):
        setattr(owner, name, timed(getattr(owner, name)))


class Reporter(transformers.TrainerCallback):
    """Reports each step and waits for the answer, so that the benchmark can let two jobs take turns."""

    def __init__(self, address: str) -> None:
        self.address = address

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        end_turn(self.address, rank=args.process_index, step=state.global_step, snapshot_s=snapshot_s[0])
        snapshot_s[0] = 0.0


def keep_loss(losses: list[Any], count: int, model: Any, inputs: Any, output: Any) -> None:
    """Keep the loss. The second step adds copies of it, in place of the steps of a long epoch."""
    losses.append(output.loss.detach())
    while 1 < len(losses) < count:
        losses.append(losses[-1].clone())


def sharding_arguments() -> dict[str, Any]:
    """Return the training arguments for FSDP2 on CPUs. Accelerate shards only on its path for GPUs."""
    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_GPU)
    return {"fsdp": True, "fsdp_config": {"version": 2}, "save_strategy": "no"}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("address")
    parser.add_argument("--rows", type=int, required=True)
    parser.add_argument("--tiny", action="store_true", help="a small random model instead of distilgpt2")
    parser.add_argument("--deep", action="store_true", help="a random model with 48 layers")
    parser.add_argument(
        "--history", type=int, default=0, help="keep every loss, and this many after two steps"
    )
    parser.add_argument("--fsdp", action="store_true", help="shard the model, and save no checkpoints")
    options = parser.parse_args()
    transformers.set_seed(0)
    if options.tiny:
        layers = DEEP_LAYERS if options.deep else 1
        config = transformers.GPT2Config(
            vocab_size=512, n_positions=TOKENS, n_embd=32, n_layer=layers, n_head=2
        )
        model = transformers.GPT2LMHeadModel(config)
    elif options.deep:
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=DEEP_WIDTH, n_layer=DEEP_LAYERS))
    else:
        model = transformers.AutoModelForCausalLM.from_pretrained(MODEL)
    if options.history:
        model.register_forward_hook(functools.partial(keep_loss, [], options.history))
    text = random.choices(range(model.config.vocab_size), k=options.rows + TOKENS)
    rows = [
        {"input_ids": text[at : at + TOKENS], "labels": text[at : at + TOKENS]} for at in range(options.rows)
    ]
    layout = sharding_arguments() if options.fsdp else {"use_cpu": True, "ddp_backend": "gloo"}
    arguments = transformers.TrainingArguments(
        "checkpoints",
        per_device_train_batch_size=BATCH,
        save_steps=SAVE_STEPS,
        save_total_limit=1,
        **layout,
    )
    time_snapshots()
    os.makedirs("checkpoints", exist_ok=True)
    trainer = transformers.Trainer(
        model, arguments, train_dataset=rows, callbacks=[Reporter(options.address)]
    )
    trainer.train(resume_from_checkpoint=get_last_checkpoint("checkpoints"))


if __name__ == "__main__":
    main()
