"""Lightning's own table of metrics, and its checkpoints, which get a version suffix if their name is taken."""

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger


class Task(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

    def training_step(self, batch):
        loss = self.layer(batch).square().mean()
        self.log("loss", loss)
        return loss


lightning.seed_everything(0)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp",
    max_steps=24,
    log_every_n_steps=1,
    logger=CSVLogger("logs", flush_logs_every_n_steps=3),
    callbacks=[ModelCheckpoint(every_n_train_steps=5, save_top_k=-1)],
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(Task(), torch.utils.data.DataLoader(torch.randn(128, 8), 2))
