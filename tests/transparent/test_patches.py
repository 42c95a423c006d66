"""Whatever a rank has patched still passes for the original, and references from before a patch follow it."""

from __future__ import annotations

import pytest

from tests.transparent.harness import JobDescription, Kill, check, run_protected
from tests.transparent.harness.drills import Drills

SETUP = """
import os, sqlite3, time
import torch
import torch.distributed as dist
from tests.transparent.scripts.marks import mark

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
"""
SURVEY = """
from tests.support.patch_survey import assert_patches_pass

EXPECTED = ("os.rename", "torch.Tensor.add_", "torch._foreach_add_", "torch.cuda.empty_cache")
if dist.get_rank() == 0:
    assert_patches_pass(*EXPECTED, "os.stat")
for step in range(3):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
assert sqlite3.connect is sqlite3.dbapi2.connect
if dist.get_rank() == 0:
    assert_patches_pass(*EXPECTED, "shutil.rmtree")
"""
MODEL_AWARE_SURVEY = """
import inspect
import torch
import keepstep
from tests.support.patch_survey import assert_patches_pass

run = keepstep.init()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=2):
    with step:
        model(torch.ones(4)).sum().backward()
        optimizer.step()
assert "optimizer" in inspect.signature(torch.optim.lr_scheduler.LRScheduler).parameters
if run.rank == 0:
    assert_patches_pass("torch.optim.lr_scheduler.LRScheduler.__new__")
"""
EARLY_REFERENCES = """
def functions():
    return [open, os.rename, os.remove, os.stat, time.strftime, torch._foreach_mul_, torch.cuda.empty_cache]

early = functions()
table = dict.fromkeys(early)

def log(line, open_file=open):
    with open_file(f"log-{dist.get_rank()}.txt", "a") as file:
        print(line, file=file)

for step in range(24):
    late = functions()
    model(torch.randn(4)).sum().backward()
    optimizer.step()
    assert all(old is kept is new and new in table for old, kept, new in zip(early, late, functions()))
    log(step)
    mark("logged")
"""


@pytest.mark.parametrize(
    "source",
    [SETUP + SURVEY, pytest.param(MODEL_AWARE_SURVEY, marks=pytest.mark.extended)],
    ids=["transparent", "model-aware"],
)
def test_each_patch_passes_for_its_original(tmp_path, source):
    script = tmp_path / "train.py"
    script.write_text(source)
    outcome = run_protected(tmp_path / "job", JobDescription(script, spares=0))
    assert outcome.exit_code == 0 and "AssertionError" not in outcome.console, outcome.describe()


@pytest.mark.extended
def test_early_references_survive_a_drill_and_a_kill(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SETUP + EARLY_REFERENCES)
    check(tmp_path, JobDescription(script), [Drills(), Kill(at="logged")])
