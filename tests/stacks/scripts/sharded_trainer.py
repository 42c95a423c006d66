"""Hugging Face Trainer with a sharded model: `sharded_trainer.py zero1|zero2|zero3|fsdp1|fsdp1-flat STEPS`."""

import os
import sys

import accelerate
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

from tests.stacks.scripts import whole_state

SHARDING, STEPS = sys.argv[1], int(sys.argv[2])

# Accelerate shards only on its path for GPUs.
os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_GPU)

if SHARDING.startswith("zero"):
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    zero = {"stage": int(SHARDING[-1]), "reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000}
    options = {"deepspeed": {"zero_optimization": zero, "train_micro_batch_size_per_gpu": "auto"}}
else:
    fsdp = {"version": 1, "sync_module_states": False, "use_orig_params": SHARDING == "fsdp1"}
    options = {"fsdp": True, "fsdp_config": fsdp}


class RecordWholeState(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if SHARDING.startswith("zero"):
            whole_state.record(state.global_step, whole_state.of_deepspeed, trainer.model_wrapped)
        else:
            whole_state.record(
                state.global_step, whole_state.of_fsdp1, trainer.model_wrapped, trainer.optimizer.optimizer
            )


arguments = TrainingArguments(
    "trained",
    max_steps=STEPS,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    weight_decay=0.1,
    save_strategy="no",
    report_to=[],
    dataloader_pin_memory=False,
    **options,
)
torch.manual_seed(0)
config = GPT2Config(vocab_size=50, n_positions=8, n_embd=16, n_layer=1, n_head=2)
examples = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(50, (40, 8))]
trainer = Trainer(GPT2LMHeadModel(config), arguments, train_dataset=examples, callbacks=[RecordWholeState])
result = trainer.train()
with open(f"loss-{arguments.process_index}.txt", "w") as file:
    file.write(f"{result.training_loss}\n")
