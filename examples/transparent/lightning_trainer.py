"""Train an autoencoder with Lightning. It runs unchanged under torchrun or `keepstep run`.

pip install lightning
keepstep run --nproc-per-node 2 --spares 1 examples/transparent/lightning_trainer.py
"""

from __future__ import annotations

import argparse
import os

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class AutoEncoder(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 256), nn.GELU(), nn.Linear(256, 8), nn.Linear(8, 64))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        loss = nn.functional.mse_loss(self.layers(batch[0]), batch[0])
        self.log("loss", loss, prog_bar=True)
        return loss

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        self.log("val_loss", nn.functional.mse_loss(self.layers(batch[0]), batch[0]), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters())


def main() -> None:
    parser = argparse.ArgumentParser(description="Train an autoencoder on synthetic data.")
    parser.add_argument("--epochs", type=int, default=100)
    options = parser.parse_args()
    lightning.seed_everything(0)
    training, validation = (torch.randn(2304, 8) @ torch.randn(8, 64)).split(2048)
    per_node, world_size = int(os.environ["LOCAL_WORLD_SIZE"]), int(os.environ["WORLD_SIZE"])
    trainer = lightning.Trainer(
        strategy="ddp", devices=per_node, num_nodes=world_size // per_node, max_epochs=options.epochs
    )
    trainer.fit(
        AutoEncoder(),
        DataLoader(TensorDataset(training), batch_size=128, shuffle=True),
        DataLoader(TensorDataset(validation), batch_size=128),
    )


if __name__ == "__main__":
    main()
