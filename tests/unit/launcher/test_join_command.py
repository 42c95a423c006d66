"""The advice for adding a node fits the way in which the job was started."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from keepstep.config.options import resolve_run_options
from keepstep.launcher.join_command import add_node_advice, join_url
from keepstep.platforms.scheduler_variables import SCHEDULER_VARIABLE, of_batch_job

SLURM = {
    "SLURM_JOB_ID": "7",
    "SLURM_JOB_NODELIST": "n1",
    "SLURM_JOB_PARTITION": "a",
    "SLURM_GPUS_ON_NODE": "2",
}
AGENT = "keepstep agent --join http://{}:29400 --token-file '/my run/token' --slots 2"


@pytest.mark.parametrize(
    ("command", "flags", "environ", "advice"),
    [
        ("run", {}, {}, "no other node can join, because the job was started without --bind"),
        ("run", {"bind": "10.0.0.1:29400"}, {}, f"add a node with {AGENT.format('10.0.0.1')}"),
        (
            "controller",
            {"bind": "0.0.0.0:29400"},
            {},
            f"add a node with {AGENT.format(socket.gethostname())}",
        ),
        (
            "run",
            {"bind": "10.0.0.1:29400"},
            SLURM,
            "add a node with srun --nodes=1 --exclusive --mem=0 --partition=a --gpus-per-node=2 "
            + AGENT.format("10.0.0.1"),
        ),
        ("controller", {}, SLURM, f"add a node with {AGENT.format('127.0.0.1')}"),
        (
            "controller",
            {},
            {SCHEDULER_VARIABLE: of_batch_job(SLURM).encode()},
            "the job asks Slurm for another node by itself",
        ),
        ("controller", {"kubernetes_pods": "2"}, {}, "the Job gpt-nodes replaces its pods by itself"),
    ],
)
def test_advice_fits_the_origin(
    tmp_path: Path, command: str, flags: dict[str, str], environ: dict[str, str], advice: str
) -> None:
    (tmp_path / "train.py").touch()
    options = resolve_run_options(
        {"job": "gpt", "log_dir": "/my run", "nproc_per_node": "2", **flags},
        script=str(tmp_path / "train.py"),
        args=(),
        launch="script",
        both=False,
        environ={"KEEPSTEP_JOB_TOKEN": "a-token-of-these-tests-only", **environ},
        directory=tmp_path,
        controller_only=command == "controller",
    )
    url = join_url(options, (options.bind.host, 29400))
    assert add_node_advice(options.origin, options, url, environ) == advice
