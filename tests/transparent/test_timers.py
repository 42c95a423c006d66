"""A script's watchdogs survive what Keepstep does, and its time limit keeps its moment."""

from __future__ import annotations

import re
import signal
import time

import pytest

from tests.integration.jobs import run_job
from tests.transparent.harness import JobDescription, Kill, Stop, check, run_protected
from tests.transparent.harness.drills import Drills

pytestmark = pytest.mark.extended

# A replacement's setup takes longer than any watchdog allows.
WATCHDOGS = """
import faulthandler, os, signal, threading, time
import torch
import torch.distributed as dist

LIMIT_S = 8
last_step_s = None

def die():
    os._exit(3)

def await_kicks():
    while kicked.wait(LIMIT_S if last_step_s else 600):
        kicked.clear()
    die()

def watch_clock():
    while not done.wait(1):
        if last_step_s and time.time() - last_step_s > LIMIT_S:
            die()

def await_start():
    if not started.wait(LIMIT_S + 40):
        die()

kicked, done, started = (threading.Event() for _ in range(3))
for function in (await_kicks, watch_clock, await_start):
    threading.Thread(target=function, daemon=True).start()
timer = threading.Timer(600, die)
timer.daemon = True
timer.start()

def kick():
    global last_step_s, timer
    last_step_s = time.time()
    started.set()
    kicked.set()
    signal.alarm(LIMIT_S)
    faulthandler.dump_traceback_later(LIMIT_S, exit=True)
    timer.cancel()
    timer = threading.Timer(LIMIT_S, die)
    timer.daemon = True
    timer.start()
    time.sleep(0.1)
"""
MODEL = """
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
"""
TRANSPARENT = f"""{WATCHDOGS}
done.set()  # on a busy machine, a snapshot may find that thread awake
dist.init_process_group("gloo")
time.sleep(LIMIT_S + 1)
{MODEL}
for step in range(20):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    kick()
"""
MODEL_AWARE = f"""{WATCHDOGS}
import keepstep
run = keepstep.init()
time.sleep(LIMIT_S + 1)
{MODEL}
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=20):
    with step:
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    kick()
"""
LIMIT = """
import signal, time
import torch
import torch.distributed as dist

signal.signal(signal.SIGALRM, lambda *_: None)
signal.alarm(1000)

def report(step):
    if dist.get_rank() == 0:
        print(f"step {step}: due at {time.time() + signal.getitimer(signal.ITIMER_REAL)[0]:.1f}", flush=True)
    time.sleep(0.1)
"""
TRANSPARENT_LIMIT = f"""{LIMIT}
dist.init_process_group("gloo")
{MODEL}
for step in range(30):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    report(step)
"""
MODEL_AWARE_LIMIT = f"""{LIMIT}
import keepstep
run = keepstep.init()
signal.alarm(1000)
{MODEL}
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=30):
    with step:
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    report(step.number)
"""
HANG = f"""
import signal, time
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
{MODEL}
for step in range(20):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    if dist.get_rank() == 0:
        signal.alarm(8)
        if step == 15:
            time.sleep(600)
"""


@pytest.fixture
def write(tmp_path):
    def write_script(source):
        (tmp_path / "train.py").write_text(source)
        return tmp_path / "train.py"

    return write_script


def moments_s(console):
    """Return when the limit was due in each step after the first two, which find out that it is one."""
    return [
        float(due_s) for step, due_s in re.findall(r"step (\d+): due at ([\d.]+)", console) if int(step) > 1
    ]


def test_watchdogs_outlast_a_recovery(tmp_path, write):
    check(tmp_path, JobDescription(write(TRANSPARENT)), [Kill(5)])


def test_drill_passes_with_watchdogs(tmp_path, write):
    # The harness holds the script until a drill is ready.
    source = TRANSPARENT.replace("time.sleep(LIMIT_S + 1)", "LIMIT_S = 300")
    check(tmp_path, JobDescription(write(source)), [Drills()])


def test_watchdogs_outlast_a_model_aware_recovery(tmp_path, write):
    job = run_job(
        tmp_path / "run", [str(write(MODEL_AWARE))], ranks=2, spares=1, faults=["rank=1,step=8,at=backward"]
    )
    assert job.status == 0 and len(job.ledger("incident_closed")) == 1, job.output + job.worker_log()


def test_watchdogs_outlast_the_wait_of_a_hot_spare(tmp_path, write):
    source = MODEL_AWARE.replace("init()", "init(symmetric=True)").replace("time.sleep(LIMIT_S + 1)", "")
    source = source.replace("until=20", "until=220")
    faults = ["rank=1,step=200,at=backward"]
    job = run_job(tmp_path / "run", [str(write(source))], ranks=2, spares=1, faults=faults)
    assert job.status == 0 and len(job.ledger("incident_closed")) == 1, job.output + job.worker_log()
    assert not re.search("SIGALRM|code [13]\\b", job.output), job.output


def test_limit_keeps_its_moment_in_a_replacement_but_not_in_a_new_job(tmp_path, write):
    job = JobDescription(write(TRANSPARENT_LIMIT), checkpoints=tmp_path / "checkpoints")
    plan = [Kill(6, ranks=(0,)), Stop(16, number=signal.SIGTERM)]
    first = run_protected(tmp_path / "first", job, plan)
    moments = moments_s(first.console)
    assert len(moments) > 10 and max(moments) - min(moments) < 0.5, first.describe()

    resumed_s = time.time()
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.exit_code == 0 and min(moments_s(second.console)) > resumed_s + 1000, second.describe()


def test_limit_keeps_its_moment_in_a_model_aware_replacement(tmp_path, write):
    job = run_job(
        tmp_path / "run",
        [str(write(MODEL_AWARE_LIMIT))],
        ranks=2,
        spares=1,
        faults=["rank=0,step=20,at=backward"],
    )
    moments = moments_s(job.output)
    assert job.status == 0 and len(moments) > 25 and max(moments) - min(moments) < 0.5, job.output


def test_watchdog_ends_a_hang_after_a_recovery(tmp_path, write):
    job = JobDescription(write(HANG), options=("--hang-timeout", "0", "--max-restarts", "1"))
    outcome = run_protected(tmp_path / "job", job, [Kill(5)])
    assert "SIGALRM" in outcome.console, outcome.describe()
