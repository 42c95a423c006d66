"""Lightning with a small ResNet and SyncBatchNorm."""

import os

import lightning
import torch

from tests.cuda import hardware
from tests.cuda.gpu.scripts import models


class Task(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = models.build("resnet")

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

    def training_step(self, batch):
        images, labels = batch
        return models.loss_of(models.backward_mark(self.net(images)), labels)


lightning.seed_everything(0)
# Lightning wants a device for each rank of a node. So on a shared GPU, each rank counts as a node.
devices = 1 if hardware.shares_gpu() else int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(
    accelerator="cuda",
    devices=devices,
    num_nodes=int(os.environ["WORLD_SIZE"]) // devices,
    strategy="ddp",
    sync_batchnorm=not hardware.uses_stub(),  # PyTorch has its kernels only for GPUs
    deterministic=True,
    max_steps=20,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(Task(), torch.utils.data.DataLoader(models.dataset("resnet"), 4))
