"""Lightning's Trainer with accumulation, clipping, a scheduler, metrics, validation and the best checkpoints."""

import os
import sys

import lightning
import torch
import torchmetrics
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from marks import mark
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(
            nn.Linear(32, 256), nn.BatchNorm1d(256), nn.ReLU(), nn.Dropout(), nn.Linear(256, 4)
        )
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=4)
        self.history = []

    def training_step(self, batch, _):
        output = self.net(batch[0])
        loss = nn.functional.cross_entropy(output, batch[1])
        self.accuracy(output, batch[1])
        self.log("loss", loss, on_epoch=True, sync_dist=True, prog_bar=True)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, _):
        mark("evaluation")
        self.log("val", nn.functional.cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def on_save_checkpoint(self, checkpoint):
        mark("saving")

    def on_train_epoch_end(self):
        self.history.append({name: float(value) for name, value in self.trainer.callback_metrics.items()})

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=40)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def add_noise(rows):
    points, labels = torch.utils.data.default_collate(rows)
    return points + 0.1 * torch.randn_like(points), labels


def loader(count, **options):
    points = torch.randn(count, 32)
    if "--workers" in sys.argv:
        options |= {"num_workers": 2, "persistent_workers": True, "collate_fn": add_noise}
    return DataLoader(TensorDataset(points, points[:, :4].argmax(1)), batch_size=8, **options)


lightning.seed_everything(3, workers=True)
model, best = Classifier(), ModelCheckpoint(monitor="val", save_top_k=2)
resumes = "--resume" in sys.argv
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp",
    max_epochs=5,
    accumulate_grad_batches=2,
    gradient_clip_val=1.0,
    log_every_n_steps=2,
    logger=CSVLogger("."),
    callbacks=[best, ModelCheckpoint("saved", save_last=True)] if resumes else [best],
)
trainer.fit(model, loader(176, shuffle=True), loader(64), ckpt_path="last" if resumes else None)
with open(f"result{trainer.global_rank}.txt", "w") as out:
    print(model.history, os.path.relpath(best.best_model_path), file=out)
