"""Hugging Face Trainer, with `resume_from_checkpoint=True` and `save_total_limit=1`."""

import os

import accelerate
import transformers
import workload


class Model(workload.Model):
    def forward(self, x, labels):
        return {"loss": 0.5 * super().forward(x, labels)["loss"]}


class EndStep(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **others):
        control.should_save = workload.is_save_due(state.global_step)
        control.should_training_stop = workload.end_step(model, state.global_step)


options = {"use_cpu": True, "ddp_backend": "gloo"}
if workload.CONFIG["parallel"] == "fsdp":
    # Accelerate shards only on its path for GPUs.
    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_GPU)
    options = {"fsdp": True, "fsdp_config": {"version": 2, "transformer_layer_cls_to_wrap": ["Linear"]}}
arguments = transformers.TrainingArguments(
    "out",
    per_device_train_batch_size=workload.BATCH_SIZE,
    max_steps=workload.MAX_STEPS,
    save_total_limit=1,
    report_to="none",
    disable_tqdm=True,
    dataloader_pin_memory=False,
    **options,
)
transformers.set_seed(0)
model = Model()
trainer = transformers.Trainer(model, arguments, train_dataset=workload.Samples(), callbacks=[EndStep])
trainer.train(resume_from_checkpoint=bool(workload.checkpoints()))
