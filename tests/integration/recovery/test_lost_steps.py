"""A step that is lost is left at once: nobody waits for the end of what it would still have computed."""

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
# Some scripts catch whatever a forward raises: they are asked again, and come to the gate in the end.
CATCHING = f"""
        try:
            {PLAIN}
        except BaseException:
            optimizer.step(); optimizer.zero_grad()
"""


@pytest.mark.parametrize("wrapped", [PLAIN, CATCHING], ids=["as usual", "whatever is raised is caught"])
def test_the_survivor_leaves_a_lost_forward_at_the_next_module(tmp_path: Path, wrapped: str) -> None:
    harmed, undisturbed = layers_and_weights(tmp_path, SCRIPT.replace("WRAPPED", wrapped))
    assert undisturbed == LAYERS
    assert LAYERS < harmed < 2 * LAYERS - 10, "the lost forward went on to its end"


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
    # The other rank has come to the layer before: they reduce its gradients together.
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
def test_the_survivor_leaves_a_lost_backward(tmp_path: Path, text: str) -> None:
    """DDP's only bucket would end with it; FSDP2 communicates after every layer. Both are as good as new afterwards."""
    harmed, undisturbed = layers_and_weights(tmp_path, text)
    assert undisturbed == LAYERS
    assert LAYERS < harmed < 2 * LAYERS - 10, "the lost backward went on to its end"


def layers_and_weights(tmp_path: Path, text: str) -> list[int]:
    """How many layers rank 0 computed in the step of a kill, and undisturbed; both must end with the same weights."""
    script = tmp_path / "script.py"
    script.write_text(text)
    said = []
    for name, mark in (("run", tmp_path / "mark"), ("undisturbed", tmp_path)):
        job = run_job(tmp_path / name, [str(script)], ranks=2, spares=1, env={"MARK": str(mark)})
        assert job.status == 0, job.output + job.worker_log()
        said.append((job.run_dir / "logs" / "worker-0.stdout").read_text().splitlines())
    assert said[0][-1] == said[1][-1] and said[0][-1].startswith("weights")
    return [lines.count("layer") for lines in said]
