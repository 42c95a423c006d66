"""Behavior of user code: slow steps, script errors, hardware errors and work after the loop."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.integration.jobs import run_job


def test_job_survives_a_slow_step_errors_in_poisoned_steps_and_a_death_in_finish(
    tmp_path: Path,
) -> None:
    """Rank 1 computes for 11 s in one step (a rank is suspected after 10 s), and later dies twice.

    Each time, the script fails on the invalid data of the aborted step, first with an exception and then
    with `sys.exit`, and the step is retried. Rank 0 dies in run.finish(), and its replacement runs the
    callback once.
    """
    script = tmp_path / "script.py"
    script.write_text(
        "import os, pathlib, signal, sqlite3, sys, time, torch, keepstep, torch.distributed as dist\n"
        "run = keepstep.init()\n"
        "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.1)\n"
        "run.protect(model=model, optimizer=optimizer)\n"
        "for step in run.steps(until=14):\n"
        "    with step:\n"
        "        slow_s = 11 if step.number == 6 and run.rank == 1 else 0\n"
        "        began_s = time.monotonic()\n"
        "        while time.monotonic() < began_s + slow_s: model.module(torch.ones(2, 4))\n"
        "        loss = model(torch.ones(2, 4)).sum()\n"
        "        seen = [torch.zeros(1), torch.zeros(1)]\n"
        "        dist.all_gather(seen, torch.tensor([float(run.rank)]))\n"
        "        if run.live and seen[0] == seen[1]:\n"
        "            print('bad gather result', flush=True)\n"
        "            if step.number > 9: sys.exit('the other rank has my number again')\n"
        "            raise ValueError('the other rank has my number')\n"
        "        loss.backward(); optimizer.step(); optimizer.zero_grad()\n"
        "def is_over():\n"
        "    ledger = sqlite3.connect(f'file:{sys.argv[2]}?mode=ro', uri=True)\n"
        "    return ledger.execute(\"select 1 from entries where kind = 'incident_closed'\").fetchall()[1:]\n"
        "def save():\n"
        "    mark = pathlib.Path(sys.argv[1])\n"
        "    if not mark.exists():\n"
        "        until_s = time.monotonic() + 30\n"
        "        while not is_over() and time.monotonic() < until_s: time.sleep(0.01)\n"  # otherwise both deaths are one incident
        "        mark.touch(); os.kill(os.getpid(), signal.SIGKILL)\n"
        "    print('saved', model.module.weight.sum().item(), flush=True)\n"
        "run.finish(save)\n"
        "print('left with', model.module.weight.sum().item(), flush=True)\n"
    )
    faults = ["rank=1,step=9,at=forward", "rank=1,step=11,at=forward"]
    arguments = [str(script), str(tmp_path / "mark"), str(tmp_path / "run" / "ledger.sqlite")]
    job = run_job(tmp_path / "run", arguments, ranks=2, spares=2, faults=faults)
    assert job.status == 0, job.output + job.worker_log()
    *aborted, finish = job.ledger("incident_closed")
    assert [(v["rank"], v["step"]) for incident in aborted for v in incident["victims"]] == [(1, 9), (1, 11)]
    assert [victim["rank"] for victim in finish["victims"]] == [0]
    assert len(job.ledger("generation")) == 4
    assert job.output.count("bad gather result") == 2
    assert job.output.count("saved") == 1
    logs = "".join(path.read_text() for path in (job.run_dir / "logs").glob("*.stdout"))
    weights = re.findall(r"(?:saved|left with) (\S+)", logs)
    assert len(weights) == 3 and len(set(weights)) == 1, "the replacement must save the trained weights"


def script_with(folder: Path, line: str) -> str:
    """Write a training script with `line` added to its step block, and return its path."""
    script = folder / "script.py"
    script.write_text(
        "import sys, torch, keepstep\n"
        "run = keepstep.init()\n"
        "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.1)\n"
        "run.protect(model=model, optimizer=optimizer)\n"
        "for step in run.steps(until=12):\n"
        "    with step:\n"
        f"        {line}\n"
        "        model(torch.ones(2, 4)).sum().backward(); optimizer.step(); optimizer.zero_grad()\n"
    )
    return str(script)


def test_script_error_ends_the_job_with_its_traceback_after_one_retry(tmp_path: Path) -> None:
    script = script_with(tmp_path, "if step.number == 6 and run.rank == 1: {}['lost key']")
    job = run_job(tmp_path / "run", [script], ranks=2, spares=1)
    assert job.status == 1, job.output
    assert "KeyError: 'lost key'" in job.output
    trace, summary = (
        job.output.index("Traceback (most recent call last)"),
        job.output.index("ended with exit code 1"),
    )
    assert trace < job.output.index("{}['lost key']") < summary
    assert job.output.count("Traceback (most recent call last)") == 1, job.output
    logs = [path.read_text() for path in (job.run_dir / "logs").glob("*.stderr")]
    assert sum("{}['lost key']" in text for text in logs) == 2
    assert "{}['lost key']" in job.ledger("incident_closed")[0]["evidence"]["traceback"]
    assert len(job.ledger("generation")) == 2


def test_gpu_error_behind_an_exit_is_recovered_in_a_new_interpreter(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delenv("KEEPSTEP_PRELOAD", raising=False)
    line = (
        "if step.number == 6 and __import__('os').environ['KEEPSTEP_WORKER'] == '1': "
        "raise SystemExit(1) from RuntimeError('CUDA driver error: unspecified launch failure')"
    )
    job = run_job(tmp_path / "run", [script_with(tmp_path, line)], ranks=2, spares=1)
    assert job.status == 0, job.output
    assert [incident["cause"] for incident in job.ledger("incident_closed")] == ["hardware"]


def test_slow_last_step_is_measured_and_is_no_overhead(tmp_path: Path) -> None:
    line = "if run.rank == 1: __import__('time').sleep({3: 0.5, 4: 1.0}.get(step.number, 0))"
    script = Path(script_with(tmp_path, line))
    script.write_text(re.sub(r"until=\w+", "until=5", script.read_text()))
    job = run_job(tmp_path / "run", [str(script)], ranks=2)
    assert job.status == 0 and "keepstep: overhead: " in job.output, job.output
    # Steps 2 to 4 count. They end sooner than the agent's second periodic report is due.
    overhead = job.ledger("end")[0]["overhead"]
    assert (1 - overhead["share"]) * overhead["step_s"] > 0.3, overhead


def test_third_hardware_error_at_the_same_step_is_blamed_on_the_script(tmp_path: Path) -> None:
    line = "if step.number == 6 and run.rank == 1: raise RuntimeError('CUDA error: of the script')"
    job = run_job(tmp_path / "run", [script_with(tmp_path, line)], ranks=2, spares=2)
    assert job.status == 1, job.output
    assert "the same failure occurred 3 times at this step, so the script is the likely cause" in job.output
    assert job.output.count("keepstep: error: | RuntimeError: CUDA error: of the script") == 1
    assert len(re.findall(r"error \(RuntimeError: CUDA error: of the script\) at .*\)\n", job.output)) == 3
    assert "raise RuntimeError('CUDA error: of the script')" in job.output, (
        "the traceback must show the source line"
    )
    assert [generation["ranks"][0] for generation in job.ledger("generation")] == [0, 0, 0]


@pytest.mark.parametrize(
    ("place", "line", "expected"),
    [
        pytest.param("setup", "if run.rank == 1: sys.exit(17)", r"rank 1: worker 1 at step 0", id="setup"),
        pytest.param("aside", "if run.rank == 1: sys.exit(17)", r"rank 1: worker 1 at step 6", id="aside"),
        pytest.param("block", "sys.exit(17)", r"rank \d: worker \d at step 6", id="block"),
        pytest.param("between", "sys.exit(17)", r"rank \d: worker \d at step 7", id="between"),
    ],
)
def test_script_exit_code_becomes_the_job_exit_code(
    tmp_path: Path, place: str, line: str, expected: str
) -> None:
    """Even with a spare, one rank's exit causes no replacement, and the exit of all ranks causes no restart."""
    script = tmp_path / "script.py"
    script.write_text(
        "import sys, torch, keepstep\n"
        "run = keepstep.init()\n"
        "def reach(place, number=6):\n"
        f"    if place == {place!r} and number == 6:\n"
        f"        {line}\n"
        "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.1)\n"
        "reach('setup')\n"
        "run.protect(model=model, optimizer=optimizer)\n"
        "for step in run.steps(until=12):\n"
        "    with step.aside(): reach('aside', step.number)\n"
        "    with step:\n"
        "        reach('block', step.number)\n"
        "        model(torch.ones(2, 4)).sum().backward(); optimizer.step(); optimizer.zero_grad()\n"
        "    reach('between', step.number)\n"
    )
    job = run_job(tmp_path / "run", [str(script)], ranks=2, spares=1)
    assert job.status == 17, job.output
    assert re.search(f"the script exited with code 17 in {expected}\\b", job.output), job.output
    assert len(job.ledger("generation")) == 1 and job.ledger("incident") == []
