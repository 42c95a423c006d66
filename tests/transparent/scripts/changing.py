"""One training in three loops: `changing.py own|trainer|lightning indexed|stream [settings] [--by-hand JSON]`.

It records each step's samples, rate and weight decay, and when it logs, evaluates and saves. With --by-hand, it takes
on those settings itself right after its fifth update, as a user would who knows the library.
"""

import argparse
import itertools
import json
import os

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

CHANGE_STEP = 5
DEFAULTS = {"lr": 0.02, "decay": 0.1, "steps": 9, "log": 2, "evaluate": 4, "save": 4, "out": "old"}
DEFAULTS |= {"batch": 2, "accumulation": 1, "source": "old.txt", "rows": 32, "workers": 0, "device": "cpu"}
parser = argparse.ArgumentParser()
parser.add_argument("loop")
parser.add_argument("data")
parser.add_argument("--by-hand", type=json.loads)
for option, default in DEFAULTS.items():
    parser.add_argument(f"--{option}", type=type(default), default=default)
args = parser.parse_args()
events = []
hand = {"edited": False}


def penalty(output):
    return output.abs().mean() if hand["edited"] else output.square().mean()


def rows_of(path):
    with open(path) as file:
        for line in file:
            yield {"ids": int(line)}


class Lines(IterableDataset):
    def __init__(self, settings):
        self.settings = settings

    def __iter__(self):
        return rows_of(self.settings.source)


class Model(nn.Linear):
    def forward(self, ids, return_loss=True):
        if self.training:
            events.append(f"samples {ids.tolist()}")
        inputs = torch.stack([ids.sin(), ids.cos()], 1).to(args.device)
        return {"loss": penalty(super().forward(inputs))}


def before_update(optimizer):
    group = optimizer.param_groups[0]
    events.append(f"rate {group['lr']} decay {group['weight_decay']} betas {group['betas']}")
    mark("reduced")


def change_by_hand(updates, optimizer, scheduler, make_scheduler):
    """Change the settings, the function and the schedule if it is time, and return whether it was."""
    if args.by_hand is None or updates != CHANGE_STEP:
        return False
    vars(args).update(args.by_hand)
    hand["edited"] = True
    os.makedirs(args.out, exist_ok=True)
    for group in optimizer.param_groups:
        group.update(lr=args.lr, initial_lr=args.lr, weight_decay=group["weight_decay"] and args.decay)
    planned = make_scheduler(optimizer)
    for _ in range(scheduler.last_epoch):
        planned.step()
    vars(scheduler).update(vars(planned))
    return True


def own_loop():
    def make_scheduler(optimizer):
        return lr_scheduler.CosineAnnealingLR(optimizer, args.steps)

    if args.device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if args.device == "cuda" else "gloo")
    wrapped = nn.parallel.DistributedDataParallel(model.to(args.device))
    optimizer = torch.optim.AdamW(wrapped.parameters(), args.lr, weight_decay=args.decay)
    scheduler = make_scheduler(optimizer)
    sampler = DistributedSampler(data) if args.data == "indexed" else None
    loader = DataLoader(data, args.batch, sampler=sampler, num_workers=args.workers)
    updates = 0
    while True:
        for index, batch in enumerate(loader):
            wrapped(**batch)["loss"].backward()
            if (index + 1) % args.accumulation:
                continue
            before_update(optimizer)
            optimizer.step()
            updates += 1
            if change_by_hand(updates, optimizer, scheduler, make_scheduler):
                loader.batch_sampler.batch_size = args.batch
            scheduler.step()
            optimizer.zero_grad()
            events.extend([name for name in ("log", "evaluate") if updates % getattr(args, name) == 0])
            if updates % args.save == 0 and dist.get_rank() == 0:
                torch.save(model.state_dict(), f"{args.out}/{updates}.pt")
            if updates == args.steps:
                return


def trainer_loop():
    import transformers

    def make_scheduler(optimizer):
        return transformers.get_scheduler("cosine", optimizer, 2, args.steps)

    class Callback(transformers.TrainerCallback):
        def on_train_begin(self, settings, state, control, **_):
            # By hand, the limits of the running loops cannot be raised. So they are the new ones from the start.
            if args.by_hand:
                trainer.lr_scheduler.lr_lambdas[0].keywords["num_training_steps"] = args.steps

        def on_pre_optimizer_step(self, *_, optimizer, **__):
            before_update(optimizer)

        def on_optimizer_step(self, settings, state, control, lr_scheduler, **_):
            if change_by_hand(state.global_step + 1, lr_scheduler.optimizer, lr_scheduler, make_scheduler):
                state.logging_steps, state.eval_steps, state.save_steps = args.log, args.evaluate, args.save
                settings.output_dir = args.out

        def on_log(self, *_, logs, **__):
            events.append(f"log {logs.get('loss')} {logs.get('eval_loss')}")

    settings = transformers.TrainingArguments(
        args.out,
        use_cpu=True,
        ddp_backend="gloo",
        per_device_train_batch_size=args.batch,
        gradient_accumulation_steps=args.accumulation,
        max_steps=(args.by_hand or vars(args))["steps"],
        learning_rate=args.lr,
        weight_decay=args.decay,
        lr_scheduler_type="cosine",
        warmup_steps=2,
        logging_steps=args.log,
        eval_strategy="steps",
        eval_steps=args.evaluate,
        save_steps=args.save,
        report_to="none",
    )
    trainer = transformers.Trainer(
        model, settings, train_dataset=data, eval_dataset=held_out, callbacks=[Callback()]
    )
    trainer.train()


def lightning_loop():
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import CSVLogger

    def make_scheduler(optimizer):
        return lr_scheduler.OneCycleLR(optimizer, args.lr, args.steps)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch, _):
            self.log("loss", loss := self.model(**batch)["loss"])
            return loss

        def validation_step(self, batch, _):
            events.append("evaluate")

        def on_before_optimizer_step(self, optimizer):
            before_update(optimizer)

        def lr_scheduler_step(self, scheduler, metric):
            if change_by_hand(self.global_step, scheduler.optimizer, scheduler, make_scheduler):
                trainer.fit_loop.epoch_loop.max_steps = args.steps
                trainer.log_every_n_steps = args.log
                trainer.val_check_interval = trainer.val_check_batch = args.evaluate
                saver._every_n_train_steps = args.save
                saver.dirpath = os.path.realpath(args.out)
            scheduler.step()

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), args.lr, weight_decay=args.decay)
            return [optimizer], [{"scheduler": make_scheduler(optimizer), "interval": "step"}]

    saver = ModelCheckpoint(args.out, every_n_train_steps=args.save, save_top_k=-1)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_steps=args.steps,
        accumulate_grad_batches=args.accumulation,
        log_every_n_steps=args.log,
        val_check_interval=args.evaluate,
        check_val_every_n_epoch=None,
        logger=CSVLogger("."),
        callbacks=[saver],
    )
    trainer.fit(Module(), DataLoader(data, args.batch), DataLoader(held_out, 2))


os.makedirs(args.out, exist_ok=True)
torch.manual_seed(0)
model = Model(2, 3)
data = Lines(args) if args.data == "stream" else list(itertools.islice(rows_of(args.source), args.rows))
held_out = [{"ids": row} for row in range(4)]
{"own": own_loop, "trainer": trainer_loop, "lightning": lightning_loop}[args.loop]()
with open(f"events{os.environ['RANK']}.txt", "w") as record:
    record.write("\n".join(events))
