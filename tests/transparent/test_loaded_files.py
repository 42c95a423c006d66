"""A resume applies the edits of a file that the script loads by its path, and keeps that file's progress."""

import signal

from tests.transparent.harness import JobDescription, Stop, run_protected

PLUGIN = """
SCALE = 2
calls = 0

def weigh(loss):
    global calls
    calls += 1
    return loss * SCALE
"""
SCRIPT = """
import importlib.util, pathlib
import torch
spec = importlib.util.spec_from_file_location("plugin", pathlib.Path(__file__).with_name("plugin.py"))
plugin = importlib.util.module_from_spec(spec)
spec.loader.exec_module(plugin)
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(20):
    optimizer.zero_grad()
    plugin.weigh(model(torch.ones(4)).sum()).backward()
    optimizer.step()
print(f"scale {plugin.SCALE} after {plugin.calls} calls")
"""


def test_resume_merges_an_edit_of_a_loaded_file(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "plugin.py").write_text(PLUGIN)
    job = JobDescription(tmp_path / "train.py", spares=0, checkpoints=tmp_path / "checkpoints")
    run_protected(tmp_path / "first", job, [Stop(8, number=signal.SIGTERM, launcher_only=True)])
    edited = PLUGIN.replace("SCALE = 2", "SCALE = 3\nSHIFT = 1").replace("* SCALE", "* SCALE + SHIFT")
    (tmp_path / "plugin.py").write_text(edited)
    outcome = run_protected(tmp_path / "second", job, [])
    assert "resumed at step" in outcome.console and "scale 3 after 20 calls" in outcome.console, (
        outcome.describe()
    )
