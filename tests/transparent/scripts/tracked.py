"""Logs to TensorBoard and Weights & Biases from a plain loop, Hugging Face's Trainer or Lightning.

Rank 0 also writes the losses that the trackers should have to `losses.json`.
"""

import json
import os
import sys
from os import listdir

import torch
import torch.distributed as dist
from safetensors import safe_open  # noqa: F401 - a class that the sandbox replaces

STEPS = 16
rank = int(os.environ["RANK"])
torch.manual_seed(0)


def plain():
    import wandb
    from torch.utils.tensorboard import SummaryWriter

    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer, losses = torch.optim.SGD(model.parameters(), 0.1), []
    if rank == 0:
        writer, run = SummaryWriter(), wandb.init(project="test", config={"scale": 1})
        config, summary = wandb.config, run.summary

    def backward(step):
        loss = model(torch.randn(4, 4)).square().mean()
        loss.backward()
        if rank == 0:
            losses.append(loss.item() * config.scale)
            writer.add_scalar("train/loss", losses[-1], step)
            run.log({"train/loss": losses[-1]})

    for step in range(STEPS // 2):
        backward(step)
        optimizer.step()
    for step in range(STEPS // 2, STEPS):  # a replacement gets here by a restore inside the sandbox
        backward(step)
        optimizer.step()
    if rank == 0:
        summary["files"] = len(listdir())
        writer.close()
        run.finish()
    return losses


def hugging_face():
    import tiny_lm
    import transformers

    rows = [{"input_ids": row, "labels": row} for row in torch.randint(16, (64, 8)).tolist()]
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=STEPS,
        logging_steps=1,
        save_steps=4,
        report_to=["tensorboard", "wandb"],
    )
    os.makedirs("out", exist_ok=True)
    trainer = transformers.Trainer(tiny_lm.model(), arguments, train_dataset=rows)
    trainer.train(resume_from_checkpoint=transformers.trainer_utils.get_last_checkpoint("out"))
    return [line["loss"] for line in trainer.state.log_history if "loss" in line]


def lightning():
    import lightning
    from lightning.pytorch.loggers import TensorBoardLogger, WandbLogger

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.losses = torch.nn.Linear(4, 4), []

        def training_step(self, batch, _):
            loss = self.net(batch).square().mean()
            self.losses.append(loss.item())
            self.log("train/loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    loggers, model = [TensorBoardLogger("."), WandbLogger(project="test")], Model()
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=STEPS, log_every_n_steps=1, logger=loggers
    )
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(32, 4), 4))
    return model.losses


def main():
    losses = globals()[sys.argv[1]]()
    if rank == 0:
        with open("losses.json", "w") as file:
            json.dump(losses, file)


sys.exit(main())  # like an installed command. W&B replaces `sys.exit` while the original is on the stack.
