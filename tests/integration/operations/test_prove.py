"""`keepstep prove` on real scripts: deterministic, nondeterministic, and with unregistered state."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import pytest

from keepstep.tools.prove.compare import first_difference
from keepstep.tools.prove.faults import deaths
from tests.support.polling import readable
from tests.support.waiting import wait_until
from tests.unit.tools.prove_records import read_record

SCRIPT = Path(__file__).parents[1] / "scripts" / "train.py"
PROOF_TIMEOUT_S = 280.0
ONE_RANK = ("--ranks", "1", "--spares", "0")  # for tests that need no replacement

# Flags make the training depend on an unseeded generator or on an unregistered counter.
SMALL = """
import os
import sys
import torch
from torch import nn
import keepstep

run = keepstep.init()
torch.manual_seed(7)
model = nn.Linear(4, 4)
if "unseeded" in sys.argv:
    torch.seed()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
forgotten = [0]
for step in run.steps(until=10**9 if "endless" in sys.argv else 8):
    with step:
        forgotten[0] += "forgetful" in sys.argv
        os.environ.update(OFFSET=str(forgotten[0]))  # a value that plainly reached the loss would fail the recovery
        loss = (model(torch.randn(4)) + int(os.getenv("OFFSET"))).square().mean()
        loss.backward()
        torch.distributed.all_reduce(model.weight.grad)
        torch.distributed.all_reduce(model.bias.grad)
        run.report(loss=loss.item())
        optimizer.step()
        optimizer.zero_grad()
"""

# What its signal handler saves would make the next run differ.
ENDLESS = """
import signal
import torch

signal.signal(signal.SIGTERM, lambda *_: open("saved", "w").close())
torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
while True:
    model(torch.randn(4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


def prove(*arguments: str, cwd: Path | None = None) -> tuple[int, dict[str, Any], str]:
    """Run `keepstep prove` and return its exit code, parsed JSON and stderr."""
    ended = subprocess.run(
        [sys.executable, "-m", "keepstep", "prove", "--json", *arguments],
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        cwd=cwd,
        capture_output=True,
        timeout=PROOF_TIMEOUT_S,
        text=True,
        check=False,
    )
    assert ended.stdout, ended.stderr
    return ended.returncode, json.loads(ended.stdout), ended.stderr


@pytest.fixture
def small(tmp_path: Path) -> str:
    script = tmp_path / "small.py"
    script.write_text(SMALL)
    return str(script)


@pytest.mark.integration
@pytest.mark.timeout(300)
def test_deterministic_script_is_proven_identical(tmp_path: Path) -> None:
    code, result, output = prove(
        *("--ranks", "2", "--kill", "rank=1,step=4,at=after_gate", "--stop", "rank=0,step=9,at=backward"),
        *("--keep", str(tmp_path / "kept"), "-m", f"scripts.{SCRIPT.stem}", "--until", "12", "--symmetric"),
        cwd=SCRIPT.parents[1],
    )
    assert (code, result["deterministic"], result["identical"]) == (0, True, True), output
    assert result["first_difference"] is None and result["steps"] == 12
    assert [fault["struck"] for fault in result["faults"]] == [True, True]
    assert len(result["incidents"]) == 2 and result["committed_steps_lost"] == 0
    assert "Identical: 12 steps on 2 ranks" in output
    assert {"undisturbed-1", "undisturbed-2", "with-faults"} <= {
        p.name for p in (tmp_path / "kept").iterdir()
    }


@pytest.mark.integration
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("script", "options", "steps"),
    [(SMALL, [], 15), (ENDLESS, ["--compare-steps", "9"], 9)],
    ids=["model-aware", "transparent"],
)
def test_endless_script_is_stopped_after_the_last_fault(
    script: str, options: list[str], steps: int, tmp_path: Path
) -> None:
    (tmp_path / "endless.py").write_text(script)
    code, result, output = prove("--kill", "rank=1,step=4", *options, "endless.py", "endless", cwd=tmp_path)
    assert (code, result["identical"], result["steps"], result["stopped_early"]) == (0, True, steps, True), (
        output
    )
    assert [incident["resolution"] for incident in result["incidents"]] == ["rebuilt"]
    assert not (tmp_path / "saved").exists()
    assert "--compare-steps 0 for the whole run" in output
    assert result["equals_torchrun"] is (True if script is ENDLESS else None)
    wait_until(
        lambda: all(process.info["cwd"] != str(tmp_path) for process in psutil.process_iter(["cwd"])),
        30,
        "the processes of all runs to end",
    )


# At the step in its argument, it behaves differently without Keepstep.
LAUNCHER_DEPENDENT = """
import os
import sys
import torch

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(8):
    model(torch.ones(4)).sum().backward()
    if step == int(sys.argv[1]) and "KEEPSTEP_WORKER" not in os.environ:
        assert "fails" not in sys.argv
        model.bias.grad += 1
    optimizer.step()
torch.distributed.destroy_process_group()
"""


@pytest.mark.integration
@pytest.mark.timeout(300)
@pytest.mark.parametrize("step", [2, 7])
def test_difference_from_torchrun_fails_the_proof(tmp_path: Path, step: int) -> None:
    (tmp_path / "train.py").write_text(LAUNCHER_DEPENDENT)
    code, result, output = prove(*ONE_RANK, "--kill", "rank=0,step=6", "train.py", str(step), cwd=tmp_path)
    assert (code, result["deterministic"], result["equals_torchrun"]) == (1, True, False), output
    assert result["first_difference"]["step"] == step
    assert "differ from those under torchrun" in output


@pytest.mark.integration
@pytest.mark.timeout(300)
def test_script_that_needs_keepstep_is_proven_with_a_warning(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("KEEPSTEP_REDUNDANCY", "mirror")
    (tmp_path / "train.py").write_text(LAUNCHER_DEPENDENT)
    code, result, output = prove(*ONE_RANK, "--kill", "rank=0,step=6", "train.py", "2", "fails", cwd=tmp_path)
    assert (code, result["identical"], result["equals_torchrun"]) == (0, True, None), output
    assert "under torchrun, the script exits with code 1" in output


@pytest.mark.integration
@pytest.mark.timeout(300)
def test_nondeterministic_model_aware_script_recovers_without_a_comparison(
    small: str, tmp_path: Path
) -> None:
    kept = tmp_path / "kept"
    code, result, output = prove("--kill", "rank=0,step=4,at=gate", "--keep", str(kept), small, "unseeded")
    assert (code, result["deterministic"], result["identical"]) == (3, False, None), output
    assert result["first_difference"]["step"] == 0 and result["first_difference"]["name"] == "loss"
    assert "torch.manual_seed" in result["usual_cause"] and result["faults"][0]["struck"]
    assert result["comparison"] == {"result": "none", "ranks": 0, "loss_difference": None}
    assert "Model-aware mode does not compare" in output


def prove_noisy(folder: Path, faults: list[str], *cases: str) -> tuple[int, dict[str, Any], str]:
    script = str(SCRIPT.with_name("noisy_backward.py"))
    return prove(*faults, "--keep", str(folder / "kept"), script, *cases)


@pytest.mark.timeout(300)
def test_noisy_backward_repeats_its_losses_after_each_kind_of_fault(tmp_path: Path) -> None:
    faults = [
        "--kill=rank=1,step=5",
        "--stop=rank=0,step=9",
        "--gpu-error=rank=1,step=13",
        "--nan=rank=0,step=17",
    ]
    code, result, output = prove_noisy(tmp_path, [*faults, "--spares=2"])
    assert (code, result["deterministic"], result["identical"]) == (3, False, None), output
    assert result["comparison"] == {"result": "equal", "ranks": 1, "loss_difference": 0.0}, output
    assert [incident["bit_exact"] for incident in result["incidents"]] == [False] * len(faults)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("case", "expected"), [("hidden", (1, "different")), ("unseeded", (3, "equal"))])
def test_hidden_state_is_told_from_noise(tmp_path: Path, case: str, expected: tuple[int, str]) -> None:
    code, result, output = prove_noisy(tmp_path, ["--kill=rank=1,step=7"], case)
    assert (code, result["comparison"]["result"]) == expected, output
    assert not result["deterministic"] and "compared 1 rank" in output


@pytest.mark.integration
@pytest.mark.timeout(300)
def test_unregistered_state_is_detected(small: str, tmp_path: Path) -> None:
    """The replacement's counter restarts at zero, and the survivor counts the retried step twice."""
    kept = tmp_path / "kept"
    code, result, output = prove("--kill", "rank=1,step=4,at=gate", "--keep", str(kept), small, "forgetful")
    assert (code, result["deterministic"], result["identical"]) == (1, True, False), output
    assert (result["first_difference"]["name"], result["first_difference"]["step"]) == ("loss", 4)
    assert "Not identical: the first difference is the reported value 'loss'" in output
    assert [suspect["name"] for suspect in result["suspects"]] == ["forgotten"]
    assert "suspect: `forgotten`" in output
    # Without reported values, the state fingerprints reveal the difference at the same step.
    baseline, faulted = (
        read_record(kept / name, ignored=frozenset({"loss"})) for name in ("undisturbed-1", "with-faults")
    )
    found = first_difference(baseline, faulted, deaths(result["incidents"]))
    assert found is not None and found.expected != found.found
    assert (found.what, found.name, found.rank, found.step) == ("tensor", "model.weight", 0, 4)


@pytest.mark.integration
@pytest.mark.timeout(300)
def test_restart_from_the_first_step_is_not_a_success(
    small: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEEPSTEP_REDUNDANCY", "off")
    code, result, output = prove(
        *ONE_RANK, "--kill", "rank=0,step=5,at=gate", "--keep", str(tmp_path / "kept"), small
    )
    assert (code, result["identical"], result["first_difference"]) == (1, False, None), output
    assert result["lost_progress"] and result["committed_steps_lost"] > 0
    assert "Not recovered: the job restarted" in output


@pytest.mark.integration
@pytest.mark.timeout(300)
def test_fault_after_the_last_step_is_inconclusive(small: str, tmp_path: Path) -> None:
    code, result, output = prove(
        *ONE_RANK, "--kill", "rank=0,step=100", "--keep", str(tmp_path / "kept"), small
    )
    assert (code, result["deterministic"], result["identical"]) == (4, True, None), output
    assert "the script has 8 steps, the last is step 7" in output


@pytest.mark.integration
@pytest.mark.timeout(120)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_leaves_no_processes_or_temporary_files(
    number: signal.Signals, small: str, tmp_path: Path
) -> None:
    folder = tmp_path / "tmp"
    folder.mkdir()
    proof = subprocess.Popen(
        [sys.executable, "-m", "keepstep", "prove", "--kill", "rank=1,step=4", small],
        env={**os.environ, "OMP_NUM_THREADS": "1", "TMPDIR": str(folder)},
        stderr=subprocess.PIPE,
    )
    assert proof.stderr is not None
    try:
        output = b""
        deadline = time.monotonic() + 90
        while b"all ranks start at" not in output:
            assert time.monotonic() < deadline, output
            if readable([proof.stderr], 1.0):
                output += os.read(proof.stderr.fileno(), 4096)
        descendants = psutil.Process(proof.pid).children(recursive=True)
        assert descendants and list(folder.iterdir())
        proof.send_signal(number)
        assert proof.wait(60) == 128 + number
    finally:
        proof.kill()
        proof.wait()
        proof.stderr.close()
    _, alive = psutil.wait_procs(descendants, timeout=30)
    assert alive == [] and list(folder.iterdir()) == []


@pytest.mark.timeout(300)
@pytest.mark.parametrize("mode", ["transparent", "model-aware"])
def test_gpu_error_is_recovered_through_each_kind_of_handler(tmp_path, mode):
    handlers = ["skip", "unrelated", "barrier", "update", "hang", "leave"]
    faults = [
        f"--gpu-error=rank={number % 2},step={5 * number}" + ",at=backward" * (number % 2 == 0)
        for number in range(1, len(handlers) + 1)
    ]
    script = str(SCRIPT.with_name("error_handlers.py"))
    options = ["--spares", str(len(handlers)), "--keep", str(tmp_path / "runs")]
    code, proof, output = prove(script, mode, *handlers, *faults, *options)
    assert code == 0, output
    assert [incident["cause"] for incident in proof["incidents"]] == ["hardware"] * len(handlers)
    printed = "".join(log.read_text() for log in tmp_path.glob("runs/**/logs/*.stdout"))
    assert all(f"{handler} handles CUDA error" in printed for handler in handlers), printed
    assert printed.count("skip handles") > 1


@pytest.mark.timeout(300)
def test_injected_nan_is_retried():
    script = str(SCRIPT.with_name("nan_weights.py"))
    code, proof, output = prove(script, "transparent", "ddp", "99", "--nan", "rank=1,step=7")
    assert code == 0 and "the NaN did not recur" in output, output
    assert [incident["cause"] for incident in proof["incidents"]] == ["nan"]
