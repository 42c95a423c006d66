"""Scripts that finish under torchrun finish under Keepstep, which reports truthfully whether they are protected."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.integration.jobs import FinishedJob, assert_identical, environment, run_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

SETUP = """
import os, sys, time, torch, torch.distributed as dist, keepstep
run = keepstep.init()
torch.manual_seed(run.rank)
net = torch.nn.Linear(4, 4)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
run.protect(model=model, optimizer=optimizer)

def update():
    loss = model(torch.randn(2, 4)).square().mean()
    loss.backward()
    run.report(loss=loss.item())
    optimizer.step()
    optimizer.zero_grad()

def await_status(expected):
    deadline = time.monotonic() + 30
    while run.is_protected != expected:
        assert time.monotonic() < deadline, f"is_protected is not {expected}"
        time.sleep(0.01)

def print_result():
    sys.stderr.write(f"result of {run.rank}: {net.weight.double().sum().item().hex()}\\n")
"""


def launch(folder: Path, source: str, *, ranks: int = 2, **options: Any) -> FinishedJob:
    folder.mkdir(exist_ok=True)
    script = folder / "script.py"
    script.write_text(source)
    return run_job(folder / "run", [str(script)], ranks=ranks, **options)


def results(output: str) -> dict[str, str]:
    return dict(re.findall(r"result of (\d): (\S+)", output))


def test_nanogpt_style_script_with_a_communicating_pre_hook_recovers_exactly(tmp_path: Path) -> None:
    script = [str(Path(__file__).parents[1] / "scripts" / "nanogpt_style.py")]
    baseline = run_job(tmp_path / "baseline", script, ranks=2)
    assert baseline.status == 0, baseline.output
    faults = ["rank=1,step=5,at=backward", "rank=0,step=9,at=after_gate", "rank=1,step=13,at=gate"]
    job = run_job(tmp_path / "faults", script, ranks=2, spares=1, faults=faults)
    assert_identical(baseline, job)
    assert [one["resolution"] for one in job.ledger("incident_closed")] == ["rebuilt"] * 3
    assert all(line.values["protected"] for line in job.reports.counted(0).values())


WARMUP_AND_WEIGHT_HOOK = """
def decay(*_):
    net.weight.data.mul_(0.99)

update()
assert not (run.live and run.is_protected)
optimizer.register_step_pre_hook(decay)
for step in run.steps(until=8):
    with step:
        update()
await_status(True)
dist.monitored_barrier(dist.new_group(), timeout=60.0)
work = dist.all_reduce(torch.ones(1), async_op=True)
work.wait()
assert work.result()[0].item() == work.get_future().wait()[0].item() == 2
update()
"""


def test_updates_around_the_loop_and_a_pre_hook_that_changes_weights_stay_protected(tmp_path: Path) -> None:
    source = SETUP + WARMUP_AND_WEIGHT_HOOK
    baseline = launch(tmp_path / "baseline", source)
    job = launch(tmp_path / "faults", source, spares=1, faults=["rank=1,step=5,at=gate"])
    assert_identical(baseline, job)
    assert [one["resolution"] for one in job.ledger("incident_closed")] == ["rebuilt"]


UNEVEN_JOIN = """
loader = torch.utils.data.DataLoader(range(6 - 2 * run.rank))
early = run.steps(loader, epochs=2) if run.rank == 0 else None
with model.join():
    for step in early or run.steps(loader, epochs=2):
        with step:
            assert not run.is_protected
            update()
print_result()
run.finish(lambda: print("saved"))
"""


def test_uneven_inputs_under_join_give_the_result_of_torchrun(tmp_path: Path) -> None:
    job = launch(tmp_path, SETUP + UNEVEN_JOIN, spares=1)
    assert job.status == 0 and not job.ledger("incident"), job.output
    assert len(re.findall(r"protection off: .* inside join\(\)", job.output)) == 1
    assert job.output.count("saved") == 1
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    torchrun += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    baseline = subprocess.run(
        [*torchrun, str(tmp_path / "script.py")],
        env=environment(GLOO_SOCKET_IFNAME="lo"),
        capture_output=True,
        text=True,
        check=True,
    )
    assert len(results(baseline.stderr)) == 2
    assert results(job.worker_log()) == results(baseline.stderr)


TRAINER = """
import os, pathlib, sys, torch, keepstep
from transformers import Trainer, TrainerCallback, TrainingArguments

class Regression(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class DieOnce(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        assert not run.is_protected
        if state.global_step == 7 and run.rank == 1 and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), 9)

run = keepstep.init()
marker = pathlib.Path(__file__).with_name("died")
arguments = TrainingArguments(str(marker.parent), use_cpu=True, max_steps=10, report_to="none", save_strategy="no")
data = [{"x": x} for x in torch.ones(64, 4)]
output = Trainer(Regression(4, 4), arguments, train_dataset=data, callbacks=[DieOnce()]).train()
sys.stderr.write(f"result of {run.rank}: {output.global_step}\\n")
"""


def test_hugging_face_trainer_finishes_unprotected_and_its_lost_updates_are_counted(tmp_path: Path) -> None:
    job = launch(tmp_path, TRAINER, env={"HF_HUB_OFFLINE": "1"}, timeout_s=220)
    assert job.status == 0, job.output
    assert results(job.worker_log()) == {"0": "10", "1": "10"}
    assert re.search(r"protection off: .* outside run.steps\(\)", job.output)
    assert "7 steps lost" in job.output


PEER_ERROR_FIRST = """
import os, sys, keepstep
run = keepstep.init()
if os.environ["KEEPSTEP_WORKER"] == "0":
    raise RuntimeError("[gloo/transport/tcp/pair.cc:537] Read error [127.0.0.1]:1: Connection reset by peer")
import torch.distributed as dist
dist.barrier()
sys.stderr.write(f"result of {run.rank}: done\\n")
"""


def test_lost_peer_outside_the_loop_is_not_blamed_on_the_script(tmp_path: Path) -> None:
    job = launch(tmp_path, PEER_ERROR_FIRST)
    assert job.status == 0 and len(results(job.worker_log())) == 2, job.output
    assert job.ledger("incident_closed")


LATE_VIOLATIONS = """
for step in run.steps(until=12):
    if step.number == 4:
        assert run.is_protected
    if step.number == 5 and run.rank == 0:
        torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()
    if step.number == 6:
        await_status(False)  # rank 1 learns it from the controller
        total = torch.ones(1)
        dist.all_reduce(total, group=dist.new_group())
        assert total == 2
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    with step:
        if step.number == 7:
            net.weight.detach().mul_(0.5)
        update()
        if step.number == 8:
            dist.barrier()
            run.report(accuracy=1.0)
print_result()
"""


def test_unsupported_code_late_in_training_turns_protection_off(tmp_path: Path) -> None:
    job = launch(tmp_path, SETUP + LATE_VIOLATIONS)
    assert job.status == 0 and len(results(job.worker_log())) == 2, job.output
    [notice] = re.findall(r"protection off: .*", job.output)
    assert re.search(r"script.py:\d+: optimizer.step\(\) outside", notice)


POST_HOOK = """
optimizer.register_step_post_hook(lambda *_: dist.broadcast(net.bias.data, 1))
for step in run.steps(until=12):
    with step:
        update()
        assert not run.is_protected
        sys.stderr.write(f"result of {run.rank}: {step.number}\\n")
"""


def test_communicating_post_hook_trains_unprotected_and_a_failure_ends_the_job(tmp_path: Path) -> None:
    source = SETUP + POST_HOOK
    job = launch(tmp_path, source, spares=1, faults=["rank=1,step=6,at=after_gate"])
    assert "broadcast during optimizer.step()" in job.output
    [incident] = job.ledger("incident_closed")
    assert (job.status, incident["resolution"], incident["steps_lost"]) == (137, "unprotected", 6), job.output
    assert results(job.worker_log())["0"] == "5", "the survivor must not continue past a failed broadcast"


LATE_GROUP = """
from keepstep.core import timeouts
timeouts.RULES["connect"] = timeouts.TimeoutRule(1.0)
time.sleep(2 * run.rank)
dist.barrier(dist.new_group())
assert not run.is_protected
"""


def test_observed_job_is_unprotected_and_new_group_waits_for_a_late_rank(tmp_path: Path) -> None:
    job = launch(tmp_path, SETUP + LATE_GROUP, options=["--mode", "observe"])
    assert job.status == 0 and not job.ledger("incident"), job.output


AFTER_THE_LOOP = """
evaluators = dist.new_group([0, 1])
for step in run.steps(until=3):
    with step:
        update()
if run.rank < 2:
    while not step.loop.session.released:  # until the controller has seen rank 2 exit
        time.sleep(0.01)
    dist.barrier(evaluators)
dist.destroy_process_group()
run.finish(print_result)
"""


def test_ranks_keep_communicating_after_another_has_finished(tmp_path: Path) -> None:
    job = launch(tmp_path, SETUP + AFTER_THE_LOOP, ranks=3)
    assert job.status == 0 and list(results(job.worker_log())) == ["0"], job.output


INVALID_COLLECTIVES = """
for step in run.steps(until=5):
    with step:
        if step.number == 3:
            try:
                dist.all_reduce(torch.ones(1, dtype=torch.int16))
            except RuntimeError:
                dist.all_gather([torch.ones(2)] * 2, torch.ones(1))
        update()
"""


def test_invalid_arguments_to_a_collective_are_the_scripts_error(tmp_path: Path) -> None:
    job = launch(tmp_path, SETUP + INVALID_COLLECTIVES)
    [end] = job.ledger("end")
    assert (job.status, end["by"]) == (1, "script") and "invalid tensor size" in end["reason"], job.output
    assert not job.ledger("incident")


INTERNAL_ERROR = """
for step in run.steps(until=3):
    with step:
        del step.loop.recorder
        update()
"""


def test_an_exception_inside_keepstep_is_not_blamed_on_the_script(tmp_path: Path) -> None:
    job = launch(tmp_path, SETUP + INTERNAL_ERROR, ranks=1)
    [end] = job.ledger("end")
    assert (job.status, end["by"]) == (1, "keepstep"), job.output
    assert "Keepstep failed in rank 0" in end["reason"] and "the script failed" not in job.output


def test_init_after_init_process_group_is_a_usage_error_with_its_line(tmp_path: Path) -> None:
    source = "import torch.distributed as dist, keepstep\ndist.init_process_group('gloo')\nkeepstep.init()\n"
    job = launch(tmp_path, source, ranks=1)
    [end] = job.ledger("end")
    assert (job.status, end["by"]) == (2, "usage"), job.output
    assert "script.py:3: torch.distributed is already initialized" in end["reason"]
