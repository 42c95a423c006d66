"""After an exception during a step and a reset, DDP and FSDP2 match a baseline run."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
import torch
from torch import nn

from keepstep.model_aware.parallel import resets
from tests.prefork.commands import WITH_TORCH
from tests.unit.model_aware.parallel import wrappers

FAULTS = {2: ("forward", 2, 0), 3: ("backward", 2, 0), 4: ("backward", 0, 0), 6: ("forward", 0, 0)}
IN_ACCUMULATION = {2: ("forward", 2, 1), 3: ("backward", 2, 2), 5: ("backward", 1, 1)}


KINDS = ["ddp", "ddp static", "ddp unused", "ddp accumulate", "fsdp", "fsdp bf16", "fsdp accumulate"]
JOBS = {kind: (kind, IN_ACCUMULATION if "accumulate" in kind else FAULTS, True) for kind in KINDS}
if torch.__version__ >= "2.11":  # earlier releases raise an error instead
    JOBS["fsdp without reset"] = ("fsdp", FAULTS, False)


def equal(one, other):
    return one[0] == other[0] and all(torch.equal(a, b) for a, b in zip(one[1], other[1], strict=True))


@pytest.fixture(scope="module")
def identical(tmp_path_factory, prefork):
    """Map each job to whether both ranks matched the baseline exactly. One pair of processes runs all jobs."""
    path = tmp_path_factory.mktemp("ranks")
    with ExitStack() as ranks:
        started = [
            ranks.enter_context(
                subprocess.Popen(
                    [sys.executable, wrappers.__file__, str(rank), str(path), repr(list(JOBS.values()))],
                    env={**os.environ, **WITH_TORCH},
                )
            )
            for rank in range(2)
        ]
        for process in started:
            ranks.callback(process.kill)
        assert [process.wait(100) for process in started] == [0, 0]
    results = [torch.load(path / f"{rank}.pt") for rank in range(2)]
    return {name: all(equal(*ranks[index]) for ranks in results) for index, name in enumerate(JOBS)}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_training_matches_the_baseline_after_exceptions_and_resets(kind, identical):
    assert identical[kind]


@pytest.mark.skipif("fsdp without reset" not in JOBS, reason="this PyTorch raises an error")
def test_fsdp_diverges_silently_without_a_reset(identical):
    assert not identical["fsdp without reset"]


def test_plain_modules_have_no_wrappers_and_a_reset_does_nothing():
    plain = nn.Sequential(nn.Linear(2, 2), nn.ReLU())
    assert resets.find_wrappers([plain]) == []
    resets.reset([plain])
