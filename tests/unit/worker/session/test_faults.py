"""An injected fault fires in any model, or the job says that it has not."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from keepstep.core.faults import read_faults
from keepstep.launcher.head import missed_faults
from keepstep.worker.session.faults import Faults

VARIABLE = '["slot=1,check=bad", "rank=0,step=99,at=gate", "rank=0,step=3,at=backward"]'
MODELS = {
    "one module": lambda: torch.nn.Linear(2, 2),
    "a tuple of outputs": lambda: torch.nn.GRU(2, 2),
    "several modules": lambda: torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)),
}


def run_forward(model, variable, folder, prepare_exit=lambda: None):
    """Return the model's output in step 3 of rank 0, in a job that has the faults in `variable`."""
    machine = SimpleNamespace(step_count=3, recovery_plan=None)
    session = SimpleNamespace(live=True, rank=0, worker=0, machine=machine, prepare_exit=prepare_exit)
    faults = Faults(read_faults(variable), folder, session)
    faults.begin_block()
    try:
        return model(torch.ones(1, 2))
    finally:
        faults.end_block()


@pytest.mark.parametrize("name", MODELS)
def test_fault_fires_in_the_backward_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    signals = []
    monkeypatch.setattr(os, "kill", lambda _, number: signals.append(number))
    output = run_forward(MODELS[name](), VARIABLE, tmp_path)
    assert not signals
    output[0].sum().backward()
    assert len(signals) == 1
    assert "not injected: rank=0,step=99,at=gate. " in missed_faults(VARIABLE, tmp_path)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", ["standstill", signal.SIGKILL]),
        (",wait=no", [signal.SIGKILL]),
        (",kind=stop", [signal.SIGSTOP]),
    ],
)
def test_only_a_kill_waits_for_the_collectives_of_its_node(tmp_path, monkeypatch, options, expected):
    events = []
    monkeypatch.setattr(os, "kill", lambda _, number: events.append(number))
    variable = f'["rank=0,step=3,at=backward{options}"]'
    output = run_forward(torch.nn.Linear(2, 2), variable, tmp_path, lambda: events.append("standstill"))
    output.sum().backward()
    assert events == expected


def test_job_without_faults_has_no_warning(tmp_path: Path) -> None:
    assert missed_faults("", tmp_path) is None
