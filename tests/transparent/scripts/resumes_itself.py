"""Cannot be protected, and saves its own checkpoints every 4 steps. It waits after step 10 until `go` exists."""

import argparse
import contextlib
import glob
import hashlib
import os
import pathlib
import time

import torch
import torch.distributed as dist
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("folder")
parser.add_argument("style", choices=["newest", "lists", "creates", "dcp", "trainer", "lightning"])
parser.add_argument(
    "--cause", default="symmetric-memory", choices=["symmetric-memory", "thread", "snapshot", "none"]
)
parser.add_argument("--raises", action="store_true")
parser.add_argument("--heals", action="store_true", help="after a restart, be protected and train for ever")
options = parser.parse_args()
os.chdir(options.folder)
STEPS = 16

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
network = nn.Linear(8, 8)
data = torch.randn(STEPS * 2, 8)
has_healed = options.heals and os.environ["TORCHELASTIC_RESTART_COUNT"] != "0"
if options.cause == "symmetric-memory" and not has_healed:
    from torch.distributed import _symmetric_memory

    with contextlib.suppress(RuntimeError):  # a CPU has none
        _symmetric_memory.empty(1, device="cpu")


def after_step(step):
    if rank == 0:
        with open("steps.txt", "a") as file:
            print(step, file=file)
    while step == 10 and not os.path.exists("go"):
        time.sleep(0.05)
    if step == 10 and options.raises and rank == 1:
        raise ValueError("a bug")


def update(optimizer):
    if options.cause == "thread":
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(1) as pool:
            pool.submit(optimizer.step).result()
    else:
        optimizer.step()
    optimizer.zero_grad()


def plain_loop():
    model = nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.AdamW(model.parameters())
    if not os.path.exists("out"):
        os.makedirs("out", exist_ok=True)
    found = [] if options.style == "creates" else sorted(glob.glob("out/step_*"))
    start = int(found[-1][9:11]) if found and options.style != "lists" else 0
    if options.style == "dcp":
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

        if start:
            state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
            dcp.load(state, checkpoint_id=found[-1])
            set_state_dict(
                model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
            )
    elif start:
        state = torch.load(found[-1])
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    for step in range(start + 1, 10**9 if has_healed else STEPS + 1):
        entries = os.scandir("/") if options.cause == "snapshot" else contextlib.nullcontext()
        with entries:
            model(data[(2 * step - 2 + rank) % len(data)]).square().mean().backward()
            update(optimizer)
        if step > STEPS:
            time.sleep(0.2)
        elif step % 4 == 0 and options.style == "dcp":
            state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
            dcp.save(state, checkpoint_id=f"out/step_{step:02}")
        elif step % 4 == 0 and rank == 0:
            torch.save(
                {"model": model.state_dict(), "optimizer": optimizer.state_dict()}, f"out/step_{step:02}.pt"
            )
        after_step(step)


def trainer():
    import transformers

    class Model(nn.Sequential):
        def forward(self, rows):
            return {"loss": super().forward(rows).square().mean()}

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            after_step(state.global_step)

    last = transformers.trainer_utils.get_last_checkpoint("out") if os.path.isdir("out") else None
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        ddp_backend="gloo",
        per_device_train_batch_size=1,
        max_steps=STEPS,
        save_steps=4,
        save_total_limit=2,
        report_to="none",
    )
    rows = [{"rows": row} for row in data]
    transformers.Trainer(Model(network), arguments, train_dataset=rows, callbacks=[Steps()]).train(last)


def lightning():
    import lightning.pytorch as pl

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, rows):
            return self.network(rows).square().mean()

        def on_train_batch_end(self, *args):
            after_step(self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    per_node = int(os.environ["LOCAL_WORLD_SIZE"])
    pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=per_node,
        num_nodes=2 // per_node,
        max_steps=STEPS,
        logger=False,
        callbacks=[pl.callbacks.ModelCheckpoint("out", save_last=True)],
    ).fit(Model(), torch.utils.data.DataLoader(data[:8]), ckpt_path="last")


try:
    {"trainer": trainer, "lightning": lightning}.get(options.style, plain_loop)()
finally:
    dist.destroy_process_group()
pathlib.Path(f"weights-{rank}.txt").write_text(hashlib.sha256(network.weight.detach().numpy()).hexdigest())
