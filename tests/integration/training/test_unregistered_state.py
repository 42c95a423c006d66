"""Real jobs warn about unregistered state, and the fixes that the warnings suggest make recovery exact."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from keepstep.exit_codes import EXIT_RECOVERY_FAILED
from keepstep.ledger.incidents import read_incidents
from tests.integration.jobs import assert_identical, run_job
from tests.integration.paused_job import paused_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

EXAMPLES = Path(__file__).parents[3] / "examples"
KILL = ["rank=1,step=5,at=backward"]
SETUP = """
import itertools, time
import numpy, torch
import keepstep

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (torch.full((8,), position / 100 + run.rank) for position in itertools.count())

class Curriculum:
    def __init__(self): self.level = 0
    def state_dict(self): return {"level": self.level}
    def load_state_dict(self, state): self.level = state["level"]

def train(x):
    global started
    curriculum.level += 1
    loss = model(x + noise.random() * curriculum.level).square().mean()
    loss.backward()
    run.report(loss=loss.item())
    optimizer.step()
    optimizer.zero_grad()
    elapsed, started = time.time() - started, time.time()

run = keepstep.init()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
run.protect(model=model, optimizer=optimizer)
loader = torch.utils.data.DataLoader(Stream(), batch_size=4)
noise, curriculum, upcoming, started = numpy.random.default_rng(run.rank), Curriculum(), torch.randn(8), time.time()
"""
UNREGISTERED = """
batches = iter(loader)
for step in run.steps(until=10):
    with step:
        x, upcoming = upcoming, torch.randn(8)
        train(x + next(batches))
"""
BROKEN_CONNECTION = """
batches, errors = iter(loader), [RuntimeError("[../gloo/transport/tcp/pair.cc:534] Connection closed by peer")]
for step in run.steps(until=10):
    with step:
        x = next(batches)
        if step.number == 5 and run.rank == 1 and errors:
            raise errors.pop()
        train(x)
"""
UNTIL_RESUMED = """
import pathlib, sys
batches = iter(loader)
for step in run.steps(until=10**6):
    with step:
        is_resumed = torch.tensor(int(len(pathlib.Path(sys.argv[-1]).read_text()) > 1))
        torch.distributed.broadcast(is_resumed, 0)
        time.sleep(0.05)
        train(next(batches))
    if is_resumed:
        break
"""
FIXED = """
state = {"upcoming": upcoming}
run.protect(per_rank={"state": state, "noise": noise, "curriculum": curriculum})
for step in run.steps(loader, until=10):
    with step as batch:
        x, state["upcoming"] = state["upcoming"], torch.randn(8)
        train(x + batch)
"""
AUGMENTED = """
class Augmented(torch.utils.data.Dataset):
    def __init__(self): self.rng = numpy.random.default_rng(run.rank)
    def __len__(self): return 24
    def __getitem__(self, index): return torch.full((8,), index / 24 + self.rng.random() + noise.random())

data = Augmented()
run.protect(per_rank={"noise": noise, "curriculum": curriculum})
for step in run.steps(torch.utils.data.DataLoader(data, batch_size=4), epochs=2):
    with step as batch:
        train(batch * data.rng.random())
"""
VARIABLES = """
import sys
if sys.argv[1] == "mirrored":
    from torch.distributed.fsdp import fully_shard
    model = fully_shard(torch.nn.Linear(8, 8))
    optimizer = torch.optim.AdamW(model.parameters())
else:
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.AdamW(model.parameters())
run.protect(model=model, optimizer=optimizer)
seen = 0

def count(x):
    global seen
    seen += len(x) + run.rank
    return seen

def main():
    weight, updates, total = 1.0, 0, 0.0
    for step in run.steps(until=16):
        with step:
            x = torch.randn(4, 8) + run.rank
            optimizer.param_groups[0]["lr"] = 0.01 / (1 + updates)
            loss = (model(x) - 1 / count(x)).square().mean() * weight
            loss.backward()
            if step.number == 6:
                weight *= 0.1
            run.report(loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()
            total += loss.item()
            numpy.sqrt(total)
        updates += 1

main()
"""


@pytest.mark.parametrize("layout", ["replicated", "mirrored"])
def test_variables_of_the_loop_are_restored(tmp_path: Path, layout: str) -> None:
    """They change before and after the update, alike on all ranks or not, and one of them only once."""
    script = tmp_path / "train.py"
    script.write_text(
        "import numpy, torch, keepstep\nrun = keepstep.init()\ntorch.manual_seed(0)" + VARIABLES
    )
    faults = ["rank=1,step=7,at=backward", "rank=0,step=11,at=update"]
    job = run_job(tmp_path / "run", [str(script), layout], ranks=2, spares=1, faults=faults)
    assert_identical(run_job(tmp_path / "baseline", [str(script), layout], ranks=2), job)
    assert not re.search("carries state|cannot check", job.worker_log())
    first, second = read_incidents(job.run_dir)
    assert first["bit_exact"] and second["resolution"] == first["resolution"], job.output


def test_generators_shared_with_the_dataset_are_restored(tmp_path: Path) -> None:
    """The survivor reuses its batch, so both generators must continue from where that batch left them."""
    script = tmp_path / "train.py"
    script.write_text(SETUP + AUGMENTED)
    job = run_job(tmp_path / "run", [str(script)], ranks=2, spares=1, faults=KILL)
    assert_identical(run_job(tmp_path / "baseline", [str(script)], ranks=2), job)
    assert not re.search("carries state|cannot check", job.worker_log())


def test_warning_names_each_value_and_a_failure_ends_the_job(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SETUP + UNREGISTERED)
    job = run_job(tmp_path / "run", [str(script)], ranks=2, spares=1, faults=KILL)
    assert job.status == EXIT_RECOVERY_FAILED, job.output
    named = set(re.findall(r"`(\S+)` carries state", job.output))
    assert named == {"batches", "upcoming", "noise", "curriculum.level"}, job.output
    assert "the training depends on unregistered state" in job.output


def test_retry_that_cannot_rewind_such_a_value_ends_the_job(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SETUP + BROKEN_CONNECTION)
    job = run_job(tmp_path / "run", [str(script)], ranks=2)
    assert job.status == EXIT_RECOVERY_FAILED, job.output
    assert "the training depends on unregistered state" in job.ledger("end")[0]["reason"]


def test_rank_with_such_a_value_is_not_migrated(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SETUP + UNTIL_RESUMED)
    with paused_job(tmp_path, (str(script),), ranks=2) as job:
        job.ready("warm")
        job.ask("moves", rank=1, reason="a test", by="a test")
        job.until(lambda: "cannot restore rank 1: the training depends on" in job.output, "the refusal")
        job.resume()
        ended = job.finish()
    assert ended.status == 0 and len(ended.ledger("generation")) == 1, ended.output


def test_suggested_fixes_make_recovery_exact(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SETUP + FIXED)
    job = run_job(tmp_path / "run", [str(script)], ranks=2, spares=1, faults=KILL)
    assert_identical(run_job(tmp_path / "baseline", [str(script)], ranks=2), job)
    assert not re.search("carries state|cannot check", job.worker_log())
    assert [incident["bit_exact"] for incident in read_incidents(job.run_dir)] == [True]


@pytest.mark.parametrize(
    "line",
    [
        "digits.py",
        "gpt.py --steps 6 --parallel hsdp",
        "own_checkpoints.py --steps 6",
        "tensorboard_logging.py --steps 6",
    ],
)
def test_examples_cause_no_warning(line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    name, *arguments = line.split()
    job = run_job(tmp_path / "run", [str(EXAMPLES / name), *arguments], ranks=4 if "hsdp" in line else 1)
    assert job.status == 0, job.output
    assert not re.search("carries state|cannot check", job.worker_log()), job.worker_log()
