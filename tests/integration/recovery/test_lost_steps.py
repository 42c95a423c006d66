"""Survivors abort a failed step promptly instead of computing it to the end."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.jobs import run_job

pytestmark = pytest.mark.integration

LAYERS, KILLED_AT = 40, 5
SCRIPT = f"""
import os, signal, time, torch, keepstep
class Slow(torch.nn.Linear):
    def forward(self, x):
        if run.live and step.number == {KILLED_AT}:
            if run.rank == 1 and not os.path.exists(os.environ["MARK"]):
                open(os.environ["MARK"], "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
            print("layer", flush=True)
            time.sleep(0.05)
        return super().forward(x)
run = keepstep.init(symmetric=True)
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*[Slow(4, 4) for _ in range({LAYERS})]))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until={KILLED_AT + 3}):
    with step:
        WRAPPED
run.finish(lambda: print("weights", model.module[0].weight.sum().item(), flush=True))
"""
PLAIN = "model(torch.ones(2, 4)).square().sum().backward(); optimizer.step(); optimizer.zero_grad()"
# Some scripts catch every exception from forward. They are interrupted again, or reach the commit barrier.
CATCHING = f"""
        try:
            {PLAIN}
        except BaseException:
            optimizer.step(); optimizer.zero_grad()
"""


@pytest.mark.parametrize("wrapped", [PLAIN, CATCHING], ids=["plain", "catches all exceptions"])
def test_survivor_aborts_forward_at_the_next_module(tmp_path: Path, wrapped: str) -> None:
    faulted, baseline = layers_and_weights(tmp_path, SCRIPT.replace("WRAPPED", wrapped))
    assert baseline == LAYERS
    assert LAYERS < faulted < 2 * LAYERS - 10, "the failed step's forward pass was not aborted"


SLOW_BACKWARD = f"""
import os, signal, time, torch, keepstep
class Slow(torch.nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        if run.live and step.number == {KILLED_AT}:
            y.register_hook(backward)
        return y
layers = []
def backward(gradient):
    layers.append(gradient)
    # The other rank has reached the previous layer, whose gradients both ranks reduce.
    if run.rank == 1 and len(layers) == 4 and not os.path.exists(os.environ["MARK"]):
        open(os.environ["MARK"], "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    print("layer", flush=True)
    time.sleep(0.05)
run = keepstep.init(symmetric=True)
torch.manual_seed(0)
model = torch.nn.Sequential(*[Slow(4, 4) for _ in range({LAYERS})])
"""
REPLICATED = f"""
{SLOW_BACKWARD}
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until={KILLED_AT + 3}):
    with step:
        {PLAIN}
run.finish(lambda: print("weights", model.module[0].weight.sum().item(), flush=True))
"""
SHARDED = f"""
{SLOW_BACKWARD}
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
for layer in [*model, model]:
    fully_shard(layer, mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until={KILLED_AT + 3}):
    with step.aside():
        if step.number == {KILLED_AT + 2}:
            whole = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    with step:
        {PLAIN}
saved = sum(value.sum().item() for value in whole.values())  # nothing on other ranks
run.finish(lambda: print("weights", model[0].weight.to_local().sum().item(), saved, flush=True))
"""


@pytest.mark.parametrize("text", [REPLICATED, SHARDED], ids=["DDP", "HSDP"])
def test_survivor_aborts_backward(tmp_path: Path, text: str) -> None:
    """DDP reduces once at the end of backward, FSDP2 after every layer. Both must survive the abort."""
    faulted, baseline = layers_and_weights(tmp_path, text)
    assert baseline == LAYERS
    assert LAYERS < faulted < 2 * LAYERS - 10, "the failed step's backward pass was not aborted"


def layers_and_weights(tmp_path: Path, text: str) -> list[int]:
    """Return rank 0's layer count in the step, with and without a kill. Assert equal final weights."""
    script = tmp_path / "script.py"
    script.write_text(text)
    outputs = []
    for name, mark in (("run", tmp_path / "mark"), ("baseline", tmp_path)):
        job = run_job(tmp_path / name, [str(script)], ranks=2, spares=1, env={"MARK": str(mark)})
        assert job.status == 0, job.output + job.worker_log()
        outputs.append((job.run_dir / "logs" / "worker-0.stdout").read_text().splitlines())
    assert outputs[0][-1] == outputs[1][-1] and outputs[0][-1].startswith("weights")
    return [lines.count("layer") for lines in outputs]
