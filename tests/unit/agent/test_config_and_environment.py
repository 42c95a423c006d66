"""Validation of agent settings, and the command line and environment of workers."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.config import AgentConfig
from keepstep.agent.workers.environment import (
    WorkerPlacement,
    backfill_environment,
    command_line,
    forkserver_environment,
    worker_environment,
)
from keepstep.core.actions import StartBackfill
from keepstep.errors import UsageError
from keepstep.wire.messages import JobSpec

GOOD: dict[str, Any] = {
    "controller_url": "ws://127.0.0.1:1234/agent",
    "token": "t",
    "node": "n",
    "slots": 2,
    "run_dir": Path("runs"),
}
PLACE = WorkerPlacement(
    worker=7,
    node="n",
    slot=3,
    socket=Path("s"),
    segment=Path("p"),
    stacks=Path("k"),
    run_dir=Path("r"),
)


def spec(**changed: Any) -> JobSpec:
    return JobSpec(**({"job": "j", "script": "train.py", "args": ("--lr", "1"), "world_size": 3} | changed))


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("controller_url", "http://h:1", "must look like ws://"),
        ("controller_url", "ws:///agent", "must look like ws://"),
        ("token", "", "token"),
        ("node", "a/b", "slashes"),
        ("node", "", "node name"),
        ("slots", 0, "at least one slot"),
        ("advertise", "", "advertised address"),
        ("record_bytes", 0, "record size"),
        ("record_bytes", 1 << 30, "record size"),
        ("orphan_timeout_s", -1.0, "orphan_timeout_s must not be negative"),
    ],
)
def test_invalid_settings_raise_a_one_line_error(name: str, value: Any, message: str) -> None:
    AgentConfig(**GOOD)
    with pytest.raises(UsageError, match=message) as caught:
        AgentConfig(**(GOOD | {name: value}))
    assert "\n" not in str(caught.value)


def test_command_line_follows_the_launch_mode() -> None:
    assert command_line(spec()) == [sys.executable, "-u", "train.py", "--lr", "1"]
    assert command_line(spec(launch="module")) == [sys.executable, "-u", "-m", "train.py", "--lr", "1"]
    assert command_line(spec(launch="program")) == ["train.py", "--lr", "1"]


def test_outer_launcher_variables_are_not_inherited() -> None:
    outer = {"RANK": "5", "LOCAL_RANK": "9", "MASTER_PORT": "1", "TORCHELASTIC_RUN_ID": "x", "HOME": "/h"}
    env = worker_environment(spec(), PLACE, "secret", outer)
    assert "RANK" not in env and "MASTER_PORT" not in env and "TORCHELASTIC_RUN_ID" not in env
    assert env["HOME"] == "/h" and env["LOCAL_RANK"] == "3" and env["WORLD_SIZE"] == "3"
    assert env["LOCAL_WORLD_SIZE"] == "3"
    assert worker_environment(spec(ranks_per_node=2), PLACE, "t", {})["LOCAL_WORLD_SIZE"] == "2"
    assert env["KEEPSTEP_TOKEN"] == "secret" and env["KEEPSTEP_WORKER"] == "7" and env["KEEPSTEP_JOB"] == "j"


def test_job_variables_override_the_environment_but_not_the_worker_identity() -> None:
    wanted = {"OMP_NUM_THREADS": "4", "KEEPSTEP_WORKER": "99", "KEEPSTEP_FAULTS": "[]"}
    env = worker_environment(spec(env=wanted), PLACE, "t", {"OMP_NUM_THREADS": "2"})
    assert env["OMP_NUM_THREADS"] == "4" and env["KEEPSTEP_WORKER"] == "7" and env["KEEPSTEP_FAULTS"] == "[]"
    assert worker_environment(spec(), PLACE, "t", {"OMP_NUM_THREADS": "2"})["OMP_NUM_THREADS"] == "2"
    assert worker_environment(spec(), PLACE, "t", {})["OMP_NUM_THREADS"] == "1"


def test_all_workers_get_the_same_hash_seed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    assert forkserver_environment(spec(), tmp_path)["PYTHONHASHSEED"] == "0", (
        "forked workers inherit the server's hash seed"
    )
    assert worker_environment(spec(), PLACE, "t", {})["PYTHONHASHSEED"] == "0"
    assert worker_environment(spec(), PLACE, "t", {"PYTHONHASHSEED": "7"})["PYTHONHASHSEED"] == "7"


@pytest.mark.parametrize(
    ("setting", "seen"),
    [({}, "1"), ({"CUDA_VISIBLE_DEVICES": "4,GPU-7"}, "GPU-7"), ({"CUDA_VISIBLE_DEVICES": ""}, "")],
)
def test_backfill_job_sees_only_its_slots_gpu(setting: dict[str, str], seen: str) -> None:
    start = StartBackfill(fill=1, run=1, node="n", slot=1, command=("x",), directory="/")
    assert backfill_environment(start, mark="m", base=setting)["CUDA_VISIBLE_DEVICES"] == seen
