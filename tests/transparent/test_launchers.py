"""With `keepstep run` in front of a real launcher, a job with kills equals that launcher's own run."""

from __future__ import annotations

import os
import signal
import sys

import pytest

from tests.support.job import free_port
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    assert_equivalent,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills, drill_results
from tests.transparent.harness.launch import ROOT
from tests.transparent.test_libraries import LIGHTNING

KILLS = [Kill(10, ranks=(0,)), Kill(14, ranks=(1,))]
SHELL_SCRIPT = f"""#!/bin/bash
set -eo pipefail
mkdir -p work && cd work
echo before >> once.txt
export FROM_SHELL=0.5 PYTHONPATH={ROOT}:{ROOT}/tests/prefork
torchrun --nproc_per_node "$1" --master_port "$MASTER_PORT" "$2"
echo after >> once.txt
""".encode()
FSDP_CONFIG = b"""compute_environment: LOCAL_MACHINE
distributed_type: FSDP
num_machines: 1
num_processes: 2
fsdp_config: {fsdp_version: 2, fsdp_reshard_after_forward: true}
"""


def launched(launcher, script="launched.py", arguments=(), **options):
    port = str(free_port())
    environment = {
        "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": port,
    }
    words = launcher.replace("PORT", port).split()
    inputs = {"train.sh": SHELL_SCRIPT, "fsdp.yaml": FSDP_CONFIG, "hosts": b"localhost slots=2\n"}
    return JobDescription(
        script, arguments, launcher=words, environment=environment, inputs=inputs, **options
    )


@pytest.fixture(scope="module")
def shell_baseline(tmp_path_factory):
    return run_baseline(tmp_path_factory.mktemp("baseline"), launched("bash train.sh 2"))


def test_shell_script_runs_once(tmp_path, shell_baseline):
    assert_equivalent(shell_baseline, run_protected(tmp_path, launched("./train.sh 2"), KILLS))


def test_agents_get_the_variables_of_the_controllers_command(tmp_path, shell_baseline):
    assert_equivalent(shell_baseline, run_protected(tmp_path, launched("./train.sh 1", nodes=2), KILLS[:1]))


def test_signal_to_every_process_saves_a_checkpoint(tmp_path, shell_baseline):
    job = launched("./train.sh 2", checkpoints=tmp_path / "checkpoints")
    first = run_protected(tmp_path / "first", job, [Stop(6, number=signal.SIGTERM)])
    assert first.exit_code == 128 + signal.SIGTERM, first.describe()
    (first.outputs / "work/once.txt").unlink()
    second = run_protected(tmp_path / "second", job, after=first)
    assert_continues(shell_baseline, first, second)
    assert min(seen.step for seen in second.announcements if seen.place == "step") >= 6


def test_accelerate_launch(tmp_path):
    outcome = check(
        tmp_path, launched("accelerate launch --config_file fsdp.yaml --main_process_port PORT"), KILLS
    )
    assert b"FSDP_VERSION" in outcome.files()["result0.txt"]


@pytest.mark.parametrize(
    ("launcher", "arguments"),
    [
        pytest.param(
            "python -m torch.distributed.launch --nproc_per_node 2 --master_port PORT", (), id="legacy"
        ),
        pytest.param("python", ("--spawn",), id="spawn"),
        pytest.param("python", ("--spawn", "--workers=1"), id="spawn-workers"),
    ],
)
def test_rank_that_is_an_argument_reaches_drills_and_replacements(tmp_path, launcher, arguments):
    outcome = check(tmp_path, launched(launcher, arguments=arguments), [Drills(), *KILLS])
    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}


@pytest.mark.parametrize(
    ("launcher", "script"),
    [
        pytest.param(
            "fabric run --accelerator cpu --devices 2 --strategy ddp --main-port PORT",
            "launched.py",
            id="fabric-run",
        ),
        pytest.param("python", "lightning_fabric.py", id="fabric"),
        pytest.param("python", "lightning_trainer.py", id="trainer"),
    ],
)
def test_lightning(tmp_path, launcher, script):
    check(tmp_path, launched(launcher, script, preload=LIGHTNING), KILLS)
