"""Logs to MLflow from a plain loop, Hugging Face's Trainer or Lightning."""

import os
import random
import sys

import mlflow
import torch
import torch.distributed as dist

from tests.transparent.scripts.marks import mark

STEPS = int(sys.argv[2])
torch.manual_seed(0)
random.seed(0)


def training():
    """Yield each step and its loss. The data depends on `random`, from which MLflow draws the names of runs."""
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss = model(torch.randn(4, 4) * random.random()).square().mean()
        loss.backward()
        optimizer.step()
        yield step, loss.item()
        mark("logged")


def bare():
    """Only the library holds the run, which ends at exit."""
    dist.init_process_group("gloo")
    if is_first := dist.get_rank() == 0:
        mlflow.start_run()
    for step, loss in training():
        if is_first:
            mlflow.log_metric("loss", loss, step=step)
            mlflow.log_metric("without_step", loss)
            mlflow.log_metric("without_step", loss)


def nested():
    """Has a child run in each step, calls that are still queued at the commit point, and system metrics."""
    dist.init_process_group("gloo")
    if dist.get_rank() != 0:
        for _ in training():
            pass
        return
    mlflow.set_experiment("nested")
    random.seed(0)  # a file store draws for the ID of one new experiment in ten
    with mlflow.start_run(run_name="parent", log_system_metrics=True) as parent:
        run_id = parent.info.run_id
        mlflow.log_param("scale", 1)
        mlflow.log_text("settings", "settings.txt")
        assert not mlflow.search_runs(filter_string="tags.best = 'yes'", output_format="list")
        for step, loss in training():
            with mlflow.start_run(nested=True):
                mlflow.log_param("process", os.getpid())
                mlflow.log_metric("loss", loss, step=step)
            scale = int(mlflow.get_run(run_id).data.params["scale"])
            operations = mlflow.log_metrics(
                {"loss": loss * scale}, step=step, synchronous=False, run_id=run_id
            )
    operations.wait()


def hugging_face():
    import transformers

    from tests.transparent.scripts import tiny_lm

    class Marks(transformers.TrainerCallback):
        def on_log(self, *args, **kwargs):
            mark("logged")

    rows = [{"input_ids": row, "labels": row} for row in torch.randint(16, (64, 8)).tolist()]
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=STEPS,
        logging_steps=1,
        save_strategy="no",
        report_to=["mlflow"],
    )
    transformers.Trainer(tiny_lm.model(), arguments, train_dataset=rows, callbacks=[Marks()]).train()


def lightning():
    import lightning
    from lightning.pytorch.loggers import MLFlowLogger

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(4, 4)

        def training_step(self, batch, _):
            mark("logged")
            loss = self.net(batch * random.random()).square().mean()
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    logger = MLFlowLogger("Default")
    logger.log_hyperparams({"process": os.getpid()})  # before `fit` starts the other ranks
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_steps=STEPS,
        log_every_n_steps=1,
        logger=logger,
        enable_checkpointing=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(32, 4), 4))


globals()[sys.argv[1]]()
