"""Hugging Face Trainer: `with_trainer.py parallel=ddp|fsdp|hsdp`."""

import sys

import transformers
import workload
from accelerate import ParallelismConfig


class EndStep(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **others):
        control.should_training_stop = model.end_step()


parallel = sys.argv[1].removeprefix("parallel=")
sharding = {}
if parallel != "ddp":
    sharding = {"fsdp": True, "fsdp_config": {"version": 2, "transformer_layer_cls_to_wrap": ["Linear"]}}
if parallel == "hsdp":
    sharding["parallelism_config"] = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
arguments = transformers.TrainingArguments(
    "output",
    per_device_train_batch_size=workload.BATCH_SIZE,
    dataloader_num_workers=1,
    max_steps=workload.MAX_STEPS,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
    **sharding,
)
transformers.set_seed(0)
model = workload.Model()
transformers.Trainer(model, arguments, train_dataset=workload.Samples(), callbacks=[EndStep]).train()
