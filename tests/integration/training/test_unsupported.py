"""Unsupported usage gets a one-line error that names the fix, and the job exits with code 2."""

from __future__ import annotations

import textwrap
from pathlib import Path

import pytest

from tests.integration.jobs import run_job

HEAD = """
import sys, torch, torch.distributed as dist, keepstep
from torch import nn
from keepstep.errors import UsageError
from keepstep.worker.process.errors.error_origin import at_script_line
run = keepstep.init(symmetric=True)
model = nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
def protect(done=[]):
    if not done:
        done.append(run.protect(model=model, optimizer=optimizer))
def update():
    optimizer.zero_grad(); model(torch.ones(2, 4)).sum().backward(); optimizer.step()
"""
CAUGHT = """
try:
{body}
    sys.exit("was not rejected")
except UsageError as error:
    print(f"keepstep: refused: {{at_script_line(str(error), error.__traceback__)}}", file=sys.stderr)
"""
PROTECT = "protect()\n"

REJECTED = {
    "a collective after the commit barrier": (
        PROTECT + "for step in run.steps(until=3):\n    with step:\n        update()\n"
        "        dist.all_reduce(torch.ones(1))\n",
        "after optimizer.step() in the same block",
    ),
    "a collective outside a step": (
        PROTECT + "for step in run.steps(until=3):\n    dist.all_reduce(torch.ones(1))\n    with step:\n"
        "        update()\n",
        "outside a step",
    ),
    "a collective in an aside after the block": (
        PROTECT + "for step in run.steps(until=3):\n    with step:\n        update()\n"
        "    with step.aside():\n        dist.barrier()\n",
        "at the start of the iteration",
    ),
    "weights changed after the block": (
        PROTECT + "for step in run.steps(until=3):\n    with step:\n        update()\n"
        "    model.weight.data.mul_(0.9)\n",
        "model.weight is modified after the `with step:` block",
    ),
    "weights changed through .data before the update": (
        PROTECT + "for step in run.steps(until=3):\n    with step:\n"
        "        model.weight.data = model.weight.data * 0.9; update()\n",
        "model.weight (a parameter) is modified in place before optimizer.step()",
    ),
    "a communication hook with a state of its own": (
        "from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook\n"
        "wrapper = nn.parallel.DistributedDataParallel(model)\n"
        "wrapper.register_comm_hook(PowerSGDState(None), powerSGD_hook)\n" + PROTECT + "run.steps(until=3)\n",
        "PowerSGDState of DDP's communication hook is not protected",
    ),
    "a sharded teacher that a hot spare would not receive": (
        "from torch.distributed.fsdp import fully_shard\n"
        "teacher = fully_shard(nn.Linear(4, 4).requires_grad_(False), mesh=dist.init_device_mesh('cpu', (1,)))\n"
        + PROTECT
        + "run.steps(until=3)\n",
        "is sharded but not protected",
    ),
    "a group made after setup": (
        PROTECT
        + "for step in run.steps(until=3):\n    with step:\n        dist.new_group([0])\n        update()\n",
        "create all groups before run.steps()",
    ),
    "an optimizer that is not protected": (
        "run.protect(model=model, optimizer=optimizer)\n"
        "other = torch.optim.Adam(nn.Linear(2, 2).parameters())\n"
        "for step in run.steps(until=3):\n    with step:\n        update()\n    with step:\n        other.step()\n".replace(
            "    with step:\n        other.step()\n", ""
        ).replace("        update()\n", "        other.step()\n"),
        "Adam is not protected: its state would be lost",
    ),
    "a second optimizer for protected parameters": (
        PROTECT + "other = torch.optim.Adam(model.parameters())\n"
        "for step in run.steps(until=3):\n    with step:\n        update(); other.step()\n",
        "Adam is not protected: its state would be lost",
    ),
    "a scheduler that is not protected": (
        "torch.optim.lr_scheduler.StepLR(optimizer, 1)\n"
        + PROTECT
        + "for step in run.steps(until=3):\n    with step:\n        update()\n",
        "the learning rate scheduler is not protected",
    ),
    "a scheduler that leaves no mark": (
        "plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)\n"
        + PROTECT
        + "for step in run.steps(until=3):\n    with step:\n        update()\n",
        "ReduceLROnPlateau is not protected",
    ),
    "a scaler that is not protected": (
        PROTECT + "scaler = torch.amp.GradScaler('cpu')\n"
        "for step in run.steps(until=3):\n    with step:\n"
        "        scaler.scale(model(torch.ones(2, 4)).sum()).backward(); scaler.step(optimizer)\n",
        "GradScaler is not protected",
    ),
    "a group that cannot be reconnected": ("dist.new_group(backend='mpi')\n", "Omit the backend argument"),
    "a backward between two updates": (
        "other = torch.optim.SGD([model.bias], lr=0.1)\nrun.protect(model=model, optimizer=optimizer, other=other)\n"
        "for step in run.steps(until=3):\n    with step:\n        update()\n"
        "        model(torch.ones(2, 4)).sum().backward()\n        other.step()\n",
        "Use a separate block for each optimizer update",
    ),
    "an update outside the block": (
        PROTECT + "for step in run.steps(until=3):\n    update()\n",
        "outside `with step:`",
    ),
    "a second init": ("keepstep.init()\n", "keepstep.init() was called twice"),
    "an object without state": (PROTECT + "run.protect(thing=object())\n", "thing"),
    "a model whose optimizer is missing": (
        "run.protect(model=model)\nnext(run.steps(until=3))\n",
        "optimizer",
    ),
    "a closure that is evaluated twice": (
        "class Twice(torch.optim.SGD):\n    def step(self, closure):\n        closure()\n"
        "        return super().step(closure)\n"
        "optimizer = Twice(model.parameters(), lr=0.1)\n"
        "def loss():\n    value = model(torch.ones(2, 4)).sum()\n    value.backward()\n    return value\n"
        + PROTECT
        + "for step in run.steps(until=3):\n    with step:\n        optimizer.step(loss)\n",
        "evaluates its closure more than once",
    ),
    "a large tensor changed before the commit barrier": (
        "model.register_buffer('average', torch.zeros(2_000_000))\n"
        + PROTECT
        + "for step in run.steps(until=3):\n    with step:\n        model.average.add_(1.0)\n        update()\n",
        "modified in place before optimizer.step()",
    ),
    "a second loop": (
        PROTECT + "list_of = run.steps(until=3)\nfor step in list_of:\n    with step:\n        update()\n"
        "run.steps(until=5)\n",
        "run.steps() was called twice",
    ),
    "finish before the loop": ("run.finish(print)\n", "before run.steps()"),
    "a loop without an end": (PROTECT + "run.steps()\n", "requires a loader or until="),
    "a generator as loader": (PROTECT + "run.steps(i for i in range(3))\n", "only once"),
    "protecting after the loop began": (
        PROTECT + "loop = run.steps(until=3)\nrun.protect(counters={'a': 1})\n",
        "before the loop",
    ),
    "per-rank state larger than the limit": (
        "run.protect(model=model, optimizer=optimizer, per_rank={'cache': {'t': [torch.zeros(3_000_000)] * 200}})\n",
        "cache",
    ),
    "the next step inside a block": (
        PROTECT + "loop = run.steps(until=3)\nfor step in loop:\n    with step:\n        next(loop)\n",
        "inside `with step:`",
    ),
}


# Each case gets its own job, except those whose error has no side effects. One script catches these in turn.
SHARED = (
    "a second init",
    "an object without state",
    "a group that cannot be reconnected",
    "finish before the loop",
    "a loop without an end",
    "a generator as loader",
)
JOBS = (SHARED, *((name,) for name in REJECTED if name not in SHARED))


@pytest.mark.parametrize("names", JOBS, ids="; ".join)
def test_unsupported_usage_is_rejected_with_one_line(names: tuple[str, ...], tmp_path: Path) -> None:
    """The script does not catch the last error."""
    script = tmp_path / "script.py"
    *caught, last = (REJECTED[name][0] for name in names)
    tried = (CAUGHT.format(body=textwrap.indent(body, "    ")) for body in caught)
    script.write_text("".join((HEAD, *tried, last)))
    job = run_job(tmp_path / "run", [str(script)], ranks=1)
    assert job.status == 2, job.output + job.worker_log()
    errors = [line for line in job.worker_log().splitlines() if line.startswith("keepstep: refused:")]
    assert len(errors) == len(names), job.worker_log()
    for error, name in zip(errors, names, strict=True):
        assert REJECTED[name][1] in error
        assert "script.py:" in error
    assert sum(REJECTED[names[-1]][1] in line for line in job.output.splitlines()) == 1, job.output


def test_script_without_a_training_loop_gets_a_warning(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("import keepstep\nkeepstep.init()\n")
    job = run_job(tmp_path / "run", [str(script)], ranks=1)
    assert job.status == 0, job.output + job.worker_log()
    assert job.output.count("the script ended without reaching run.steps()") == 1
    assert "Traceback" not in job.output
