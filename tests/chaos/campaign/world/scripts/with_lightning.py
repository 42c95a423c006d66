"""Lightning with a time limit of a week. It starts from its newest checkpoint and keeps only one."""

import lightning
import torch
import workload
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.fsdp import fully_shard

IS_SHARDED = workload.CONFIG["parallel"] == "fsdp"


class Task(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = workload.Model()

    def configure_model(self):
        if IS_SHARDED:
            fully_shard(self.model, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

    def train_dataloader(self):
        return torch.utils.data.DataLoader(workload.Samples(), workload.BATCH_SIZE)

    def training_step(self, batch):
        return 0.5 * self.model(**batch)["loss"]

    def on_train_batch_end(self, *_):
        # ModelCheckpoint would never remove the checkpoint that the run has started from.
        if workload.is_save_due(self.global_step):
            self.trainer.save_checkpoint(f"out/checkpoint-{self.global_step}.ckpt")
            for old in workload.checkpoints()[:-1]:
                self.trainer.strategy.remove_checkpoint(old)
        self.trainer.should_stop |= workload.end_step(self.model, self.global_step)


lightning.seed_everything(0)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy=ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1) if IS_SHARDED else "ddp",
    max_steps=workload.MAX_STEPS,
    max_time="07:00:00:00",
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
found = workload.checkpoints()
trainer.fit(Task(), ckpt_path=found[-1] if found else None)
