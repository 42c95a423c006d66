"""`--share-gpus` spreads a node's slots over its GPUs, and changes nothing if they are enough or none."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from keepstep.agent.workers.environment import spare_server_environment, worker_environment
from keepstep.config import gpu_count
from keepstep.config.options import resolve_run_options
from keepstep.launcher.torchrun import torchrun_command
from keepstep.platforms.gpu_sharing import SHARED_GPUS_VARIABLE, torchrun_arguments
from tests.unit.agent.test_config_and_environment import PLACE, spec

SHARING = {"share_gpus": "yes", "nproc_per_node": "2", "spares": "1"}


@pytest.fixture
def options_with(tmp_path, monkeypatch):
    (tmp_path / "train.py").touch()

    def resolve(gpus, given=SHARING, environ=None):
        monkeypatch.setattr(gpu_count, "visible_gpus", lambda: gpus)
        script = str(tmp_path / "train.py")
        return resolve_run_options(
            given,
            script=script,
            args=("-x",),
            launch="script",
            both=False,
            environ=environ or {},
            directory=tmp_path,
        )

    return resolve


def slot_environments(options, launcher):
    job = spec(env=options.env, world_size=2)
    return [worker_environment(job, replace(PLACE, slot=slot), "token", launcher) for slot in range(3)]


@pytest.mark.parametrize(
    ("gpus", "visible", "expected"),
    [
        (1, None, ["0", "0", "0"]),
        (2, None, ["0", "1", "0"]),
        (2, "5,GPU-ab", ["5", "GPU-ab", "5"]),
        (1, "3,9", ["3"] * 3),
    ],
)
def test_slots_take_turns_on_the_gpus(options_with, gpus, visible, expected):
    workers = slot_environments(options_with(gpus), {"CUDA_VISIBLE_DEVICES": visible} if visible else {})
    assert [worker["CUDA_VISIBLE_DEVICES"] for worker in workers] == expected
    assert [worker["LOCAL_RANK"] for worker in workers] == ["0"] * 3


def test_each_slot_is_a_host_of_its_own_despite_the_users_name(options_with):
    workers = slot_environments(options_with(1), {"NCCL_HOSTID": "machine"})
    assert len({worker["NCCL_HOSTID"] for worker in workers}) == 3


def test_forked_spare_has_the_host_of_its_slot(options_with, tmp_path):
    options = options_with(1)
    server = spare_server_environment(spec(env=options.env), 2, tmp_path)
    assert server["NCCL_HOSTID"] == slot_environments(options, {})[2]["NCCL_HOSTID"]


@pytest.mark.parametrize(("gpus", "given"), [(0, SHARING), (3, SHARING), (1, SHARING | {"share_gpus": "no"})])
def test_nothing_is_shared_without_need_or_request(options_with, gpus, given):
    workers = slot_environments(options_with(gpus, given), {})
    assert [worker["LOCAL_RANK"] for worker in workers] == ["0", "1", "2"]
    assert not [name for name in workers[0] if name.startswith(("NCCL_", "CUDA_"))]


def test_traffic_stays_on_loopback_unless_the_user_or_other_nodes_need_more(options_with):
    assert options_with(1).env["NCCL_SOCKET_IFNAME"] == "lo"
    assert options_with(1, environ={"NCCL_SOCKET_IFNAME": "eth1"}).env["NCCL_SOCKET_IFNAME"] == "eth1"
    several = options_with(1, SHARING | {"bind": "127.0.0.1:29400"}, {"KEEPSTEP_JOB_TOKEN": "t" * 32})
    assert SHARED_GPUS_VARIABLE in several.env and "NCCL_SOCKET_IFNAME" not in several.env


def test_disabled_job_shares_its_gpus_under_torchrun(options_with):
    options = options_with(1)
    expected = torchrun_arguments(1, [sys.executable, "-u", options.script, "-x"])
    assert torchrun_command(options)[-len(expected) :] == expected


def test_worker_of_torchrun_gets_the_variables_of_its_local_rank():
    _, *command = torchrun_arguments(
        2, [sys.executable, "-c", "import json, os; print(json.dumps({**os.environ}))"]
    )
    given = os.environ | {"LOCAL_RANK": "3", "GROUP_WORLD_SIZE": "1", "CUDA_VISIBLE_DEVICES": "4,6"}
    seen = json.loads(subprocess.check_output(command, env=given, timeout=60))
    assert (seen["LOCAL_RANK"], seen["CUDA_VISIBLE_DEVICES"]) == ("0", "6")
    assert seen["NCCL_HOSTID"].endswith(f"-{os.getpid()}-3") and "NCCL_SOCKET_IFNAME" in seen
