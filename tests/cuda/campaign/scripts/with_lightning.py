"""Lightning under Hydra, which turns each exception into `sys.exit(1)`: `with_lightning.py parallel=ddp|fsdp|hsdp`."""

import os

import hydra
import lightning
import torch
import workload
from hydra.core.config_store import ConfigStore
from lightning.pytorch.strategies import ModelParallelStrategy


class Task(lightning.LightningModule):
    def __init__(self, parallel):
        super().__init__()
        self.parallel = parallel
        self.model = workload.Model()

    def configure_model(self):
        if self.parallel != "ddp":
            workload.shard(self.model, self.parallel)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

    def training_step(self, batch):
        return self.model(**batch)["loss"]

    def on_train_batch_end(self, *_):
        self.trainer.should_stop = self.model.end_step()


ConfigStore.instance().store("campaign", {"parallel": "ddp"})


@hydra.main(config_name="campaign", version_base=None)
def main(config):
    lightning.seed_everything(0)
    ranks = int(os.environ["WORLD_SIZE"])
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    sharded = ModelParallelStrategy(data_parallel_size=ranks, tensor_parallel_size=1)
    trainer = lightning.Trainer(
        accelerator="cuda",
        devices=devices,
        num_nodes=ranks // devices,
        strategy="ddp" if config.parallel == "ddp" else sharded,
        max_steps=workload.MAX_STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    loader = torch.utils.data.DataLoader(workload.Samples(), workload.BATCH_SIZE, num_workers=1)
    trainer.fit(Task(config.parallel), loader)


main()
