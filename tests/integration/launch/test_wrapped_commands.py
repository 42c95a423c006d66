"""Options, notices, signals and exit codes of `keepstep run` in front of a launcher or a shell script."""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import psutil
import pytest

from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.ledger.checkpoint_progress import write_progress
from tests.support.job import KEEPSTEP, Job, free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

ROOT = Path(__file__).parents[3]
# The command that a launcher's hook runs, without the seconds that importing torch takes.
INNER = "python -m keepstep run"
SLEEPS = f"{INNER} --no-python sh -c 'echo $$ > new; mv new pid; exec sleep 300'"


@pytest.fixture
def job(tmp_path):
    job = Job(tmp_path / "run", tmp_path / "console.txt", 180)
    yield job
    for launcher in job.launchers:
        launcher.kill()
        launcher.wait()


def start(job, script, *options, subcommand="run", **variables):
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith(("KEEPSTEP_", "TEST_"))},
        "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]),
        "PYTHONPATH": f"{ROOT}:{ROOT}/tests/prefork",
        "GLOO_SOCKET_IFNAME": "lo",
        **variables,
    }
    return job.launch(
        [*KEEPSTEP, subcommand, *options, "bash", "-c", script], environment, cwd=job.console.parent
    )


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize(
    ("script", "options", "code", "message"),
    [
        ("exit 7", (), 7, "nothing was protected. Use: keepstep run --nproc-per-node N SCRIPT"),
        ("true", ("--require-protection",), 2, "without starting a job that Keepstep can protect"),
        ("exit 7", ("--spares", "x"), 2, "--spares"),
        (
            f"{INNER} --nproc-per-node 2 --no-python true",
            ("--nproc-per-node", "3"),
            2,
            "3 for Keepstep but 2",
        ),
    ],
    ids=["no ranks", "required", "bad option", "sizes"],
)
def test_command_without_a_job_gets_one_line(job, script, options, code, message):
    start(job, script, *options)
    assert job.exit_codes() == [code], job.output
    assert message in job.output and job.output.count("\n") == 1


def test_disabled_keepstep_runs_the_command_unchanged(job):
    start(job, "echo $$ $KEEPSTEP_WRAPPER", KEEPSTEP_DISABLE="1")
    assert job.exit_codes() == [0] and job.output == f"{job.process.pid}\n"


def test_each_job_has_its_own_directory_where_the_user_asked(job, tmp_path):
    (tmp_path / "keepstep.toml").write_text('[run]\nlog_dir = "run"\njoin_timeout = 99\n')
    start(job, f"mkdir sub; cd sub; {INNER} --no-python true; {INNER} --no-python sh -c 'exit 5'")
    assert job.exit_codes() == [5], job.output
    assert sorted(path.parent.name for path in tmp_path.glob("*/ledger.sqlite")) == ["run", "run-2"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_signal_reaches_the_job_behind_a_shell(job, tmp_path, number):
    start(job, f"{SLEEPS}; touch continued")
    job.until((tmp_path / "pid").exists)
    job.process.send_signal(number)
    assert job.exit_codes() == [-number if number == signal.SIGKILL else 128 + number], job.output
    wait_until(lambda: has_ended(int((tmp_path / "pid").read_text())), 60, "the rank to end")
    assert not (tmp_path / "continued").exists()


def test_restarted_controller_does_not_repeat_the_command(job, tmp_path):
    script = f"echo once >> count; echo $$ > pid; exec {INNER} --nproc-per-node 3 --no-python true"
    start(job, script, "--run", "run", subcommand="controller")
    job.until((job.run_dir / "job.json").exists)
    os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
    job.launchers.pop().wait(60)
    start(job, script, "--run", "run", subcommand="controller")
    job.until(lambda: "resuming from ledger" in job.output)
    assert job.output.count("3 ranks") >= 2 and (tmp_path / "count").read_text() == "once\n"


def test_each_node_keeps_the_variables_of_its_own_launcher(job, tmp_path):
    port = free_port()
    for node in range(2):
        torchrun = f"torchrun --nnodes 2 --node_rank {node} --master_addr 127.0.0.1 --master_port {port}"
        rank = "sh -c 'echo $OWN $WORLD_SIZE $KEEPSTEP_NODE $ROLE_NAME > rank$RANK'"
        start(job, f"OWN=v{node} {torchrun} --role r --tee 3 --no-python {rank}", KEEPSTEP_JOB_TOKEN="t" * 32)
    assert job.exit_codes() == [0, 0], job.output
    assert [(tmp_path / f"rank{n}").read_text() for n in range(2)] == ["v0 2 node0 r\n", "v1 2 node1 r\n"]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("train(0)", "Keepstep supports. Use: keepstep run --nproc-per-node N train.py"),
        ("torch.multiprocessing.spawn(train, (torch.ones(1),))", "mp.spawn() passes a Tensor"),
    ],
    ids=["no launcher", "shared tensor"],
)
def test_unsupported_form_runs_as_it_would_alone(job, tmp_path, call, message):
    (tmp_path / "train.py").write_text(
        "import torch, torch.distributed as dist\n"
        "def train(rank, *args):\n"
        "    dist.init_process_group('gloo', rank=0, world_size=1, store=dist.HashStore())\n"
        "    print('trained')\n"
        f"if __name__ == '__main__': {call}\n"
    )
    start(job, "python train.py")
    assert job.exit_codes() == [0], job.output
    assert message in job.output and "trained" in job.output and job.output.count("keepstep:") == 1


def test_script_that_overwrites_the_world_size_keeps_its_own_groups(job, tmp_path):
    (tmp_path / "train.py").write_text(
        "import os, torch.distributed as dist\n"
        "os.environ['WORLD_SIZE'] = '1'\n"
        "dist.init_process_group('gloo', rank=0, world_size=1, store=dist.HashStore())\n"
        "assert dist.get_world_size() == 1\n"
    )
    start(job, f"{INNER} --nproc-per-node 2 train.py")
    assert job.exit_codes() == [0] and "differs from WORLD_SIZE" in job.output, job.output


def test_hidden_stdout_is_mentioned_once(job):
    start(job, f"{INNER} --nproc-per-node 3 --no-python sh -c 'echo loss $RANK'")
    assert job.exit_codes() == [0], job.output
    assert job.output.count("--tee 1") == 1 and "loss 0" in job.output and "loss 1" not in job.output


def test_sweep_that_skips_a_finished_job_gives_the_next_its_own_checkpoints(job, tmp_path):
    sweep = f"for seed in $SEEDS; do {INNER} --no-python echo --seed $seed; done"
    start(job, sweep, "--checkpoint-dir", "ck", SEEDS="1 2").wait(120)
    start(job, sweep, "--checkpoint-dir", "ck", "--resume-with-changes", SEEDS="2 3").wait(120)
    assert job.exit_codes() == [0, 0], job.output
    assert re.findall(r"/(ck\S*) has no checkpoint", job.output)[-2:] == ["ck-2", "ck-3"], job.output


@pytest.mark.parametrize(
    ("script", "options", "directory"),
    [
        (f"{INNER} --no-python echo --lr $VALUE", ["--resume-with-changes"], "ck"),
        (f"SEED=$VALUE {INNER} --no-python echo; kill $$", [], "ck-2"),
    ],
    ids=["ended", "interrupted"],
)
def test_finished_job_is_continued_only_if_its_command_has_ended(job, tmp_path, script, options, directory):
    options = ["--checkpoint-dir", str(tmp_path / "ck"), *options]
    start(job, script, *options, VALUE="1").wait(120)
    write_progress(tmp_path / "ck", TrainingProgress(state="finished"), "run")
    start(job, script, *options, VALUE="2").wait(120)
    assert re.findall(r"/(ck\S*) has no checkpoint", job.output) == ["ck", directory], job.output
