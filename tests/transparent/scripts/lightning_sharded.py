"""The Lightning Trainer with FSDP2, which runs forward and backward in the optimizer's closure."""

import lightning
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Dropout(0.1), nn.Linear(64, 16))
        self.losses = []

    def configure_model(self):
        fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)

    def training_step(self, batch):
        return nn.functional.mse_loss(self.layers(batch[0]), batch[1])

    def on_train_batch_end(self, outputs, *_):
        self.losses.append(outputs["loss"].item())


lightning.seed_everything(5)
points, model = torch.randn(80, 16), Model()
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy=ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1),
    max_epochs=4,
    logger=False,
    enable_checkpointing=False,
)
trainer.fit(model, DataLoader(TensorDataset(points, points.sin()), batch_size=8, shuffle=True))
with open(f"losses{trainer.global_rank}.txt", "w") as out:
    print(model.losses, file=out)
