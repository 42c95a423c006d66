"""The options that `keepstep run` takes from a Slurm step, and the file that shares the token."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from keepstep.config.options import RunOptions, resolve_run_options
from keepstep.config.srun import sweep
from keepstep.config.srun.options import options_in_step
from keepstep.errors import ProtectionError, UsageError
from keepstep.platforms.slurm.allocation import PORTS, current_step, default_port, node_address

TOKEN = "a-token-of-the-unit-tests-only"
STEP = {
    "SLURM_JOB_ID": "812",
    "SLURM_STEP_ID": "0",
    "SLURM_NODEID": "0",
    "SLURM_LOCALID": "0",
    "SLURM_STEP_NODELIST": "127.0.0.[1-3]",
    "SLURM_STEP_TASKS_PER_NODE": "1(x3)",
    "SLURM_GPUS_ON_NODE": "4",
}
ONE_NODE = {"SLURM_STEP_NODELIST": "127.0.0.1", "SLURM_STEP_TASKS_PER_NODE": "1"}
SECOND = {"SLURM_NODEID": "1"}
IMPATIENT = {"join_timeout": "0"}


@pytest.fixture(autouse=True)
def _without_slurm_commands(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))


def launcher(
    folder: Path, given: dict[str, str], variables: dict[str, str], args: tuple[str, ...] = ()
) -> contextlib.AbstractContextManager[RunOptions | None]:
    resolver = functools.partial(
        resolve_run_options, script=__file__, args=args, launch="script", both=False, directory=folder
    )
    return options_in_step(resolver, given, {**STEP, **variables}, folder, print)


def resolved(folder: Path, given: dict[str, str], variables: dict[str, str]) -> RunOptions:
    with launcher(folder, given, variables) as options:
        assert options is not None
        return options


@pytest.mark.parametrize(
    ("given", "variables", "expected"),
    [
        ({}, {}, (3, 4, 0)),
        ({"nnodes": "2"}, {}, (2, 4, 4)),
        ({"nnodes": "2:4"}, {}, (4, 4, 0)),
        ({"nnodes": "2", "spares": "1"}, {"KEEPSTEP_NPROC_PER_NODE": "2"}, (2, 2, 1)),
        ({}, {"SLURM_GPUS_ON_NODE": ""}, (3, 1, 0)),
        ({}, {"CUDA_VISIBLE_DEVICES": "1,3"}, (3, 2, 0)),
        ({}, {"CUDA_VISIBLE_DEVICES": ""}, (3, 1, 0)),
        ({}, {"SLURM_STEP_TASKS_PER_NODE": "2(x2),2"}, (3, 2, 0)),
        ({"rdzv_endpoint": "127.0.0.1:1"}, {}, (3, 4, 0)),
        ({}, ONE_NODE, (1, 4, 0)),
        ({"spares": "1"}, ONE_NODE, (1, 3, 1)),
        # Nothing is taken from the step:
        ({"standalone": "True"}, {"SLURM_LOCALID": "1"}, (1, 1, 0)),
        ({"nproc_per_node": "2"}, {"SLURM_STEP_TASKS_PER_NODE": "2(x3)", "SLURM_LOCALID": "1"}, (1, 2, 0)),
        ({"nnodes": "1"}, {}, (1, 1, 0)),
        ({"nnodes": "2", "rdzv_endpoint": "127.0.0.1:1"}, {"KEEPSTEP_JOB_TOKEN": TOKEN}, (2, 1, 0)),
        ({}, {"SLURM_STEP_ID": ""}, (1, 1, 0)),
        ({}, {"SLURM_STEP_ID": "4294967290"}, (1, 1, 0)),
        ({}, {"KEEPSTEP_FILL": "1"}, (1, 1, 0)),
    ],
)
def test_nodes_ranks_and_spares(
    tmp_path: Path, given: dict[str, str], variables: dict[str, str], expected: tuple[int, int, int]
) -> None:
    options = resolved(tmp_path, given, variables)
    assert (options.nnodes, options.ranks_per_node, options.spares) == expected


def test_settings_file_wins_over_the_step(tmp_path: Path) -> None:
    (tmp_path / "keepstep.toml").write_text("[run]\nnproc_per_node = 2\n")
    assert resolved(tmp_path, {}, {}).world_size == 6


@pytest.mark.parametrize(
    ("given", "variables", "message"),
    [
        ({"nnodes": "4"}, {}, "this Slurm step has 3 nodes"),
        ({}, {"SLURM_STEP_TASKS_PER_NODE": "2,1(x2)"}, "different numbers of tasks"),
        ({}, {"SLURM_STEP_TASKS_PER_NODE": "4(x3)", "CUDA_VISIBLE_DEVICES": "0"}, "--gpus-per-task"),
        ({}, {"SLURM_STEP_TASKS_PER_NODE": "x"}, "SLURM_STEP_TASKS_PER_NODE must be"),
        ({}, {"SLURM_STEP_NODELIST": "n[1-"}, "not a Slurm node list"),
        ({}, {"SLURM_STEP_NODELIST": "n[1-999999999]"}, "not a Slurm node list"),
        ({}, {"SLURM_NODEID": "3"}, "no such node"),
        ({}, {"SLURM_JOB_ID": "../1"}, "SLURM_JOB_ID must be a whole number"),
        ({"checkpoint_keep": "2"}, {}, "--checkpoint-dir is missing"),
        ({"checkpoint_keep": "2"}, SECOND, "--checkpoint-dir is missing"),
    ],
)
def test_mistake_is_reported_before_anything_is_written(
    tmp_path: Path, given: dict[str, str], variables: dict[str, str], message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        resolved(tmp_path, given, variables)
    assert not list(tmp_path.iterdir())


def test_nodes_agree_through_a_private_file(tmp_path: Path) -> None:
    with socket.socket() as occupant:
        with contextlib.suppress(OSError):
            occupant.bind(("127.0.0.1", default_port(812)))
        with launcher(tmp_path, {}, {"SLURM_TASK_PID": str(os.getpid())}) as first:
            [file] = (tmp_path / "keepstep-runs").iterdir()
            assert file.stat().st_mode & 0o777 == 0o600
            second = resolved(tmp_path, {}, SECOND)
    assert first is not None and first.endpoint is not None and first.trust.token
    assert (second.endpoint, second.trust, second.run_dir) == (first.endpoint, first.trust, first.run_dir)
    assert (first.job, first.node_rank, second.node_rank) == ("slurm-812.0", 0, 1)
    assert first.endpoint.port in PORTS and first.endpoint.port != default_port(812)
    assert first.trust.token not in " ".join(first.inferred_flags)
    assert not file.exists()


@pytest.mark.parametrize(
    ("variables", "args"),
    [({"SLURM_RESTART_COUNT": "1"}, ()), ({"SLURM_STEP_ID": "1"}, ()), ({}, ("--seed", "1"))],
)
def test_file_of_another_attempt_or_command_is_ignored(
    tmp_path: Path, variables: dict[str, str], args: tuple[str, ...]
) -> None:
    with (
        launcher(tmp_path, {}, {}),
        pytest.raises(ProtectionError, match=r"same command.*export KEEPSTEP_JOB_TOKEN"),
        launcher(tmp_path, IMPATIENT, {**SECOND, **variables}, args),
    ):
        pass


def test_wrapper_script_can_repeat_the_command(tmp_path: Path) -> None:
    resolved(tmp_path, {}, {})
    ahead = resolved(tmp_path, IMPATIENT, SECOND)
    assert resolved(tmp_path, {}, {}).trust == ahead.trust


def test_file_that_others_can_read_is_rejected(tmp_path: Path) -> None:
    with launcher(tmp_path, {}, {}):
        next((tmp_path / "keepstep-runs").iterdir()).chmod(0o644)
        with pytest.raises(UsageError, match="can be read by others"):
            resolved(tmp_path, {}, SECOND)


def test_log_dir_is_used_if_the_working_directory_is_not_writable(tmp_path: Path) -> None:
    (tmp_path / "keepstep-runs").touch()
    with pytest.raises(UsageError, match="cannot share the job's token"):
        resolved(tmp_path, {}, {})
    given = {"log_dir": str(tmp_path / "run"), **IMPATIENT}
    assert resolved(tmp_path, given, {}).trust == resolved(tmp_path, given, SECOND).trust


def test_only_the_first_task_of_a_node_launches(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tasks = {"SLURM_STEP_TASKS_PER_NODE": "2(x3)", "SLURM_CPUS_ON_NODE": "99999"}
    with launcher(tmp_path, {}, {**tasks, "SLURM_LOCALID": "1"}) as options:
        assert options is None and "--standalone" in capsys.readouterr().out
    resolved(tmp_path, {}, tasks)
    assert "--cpu-bind=none" in capsys.readouterr().out


def test_ports_differ_between_jobs_and_steps() -> None:
    assert len({default_port(job) for job in range(5000, 7000)}) == 2000
    assert len({default_port(812, step) for step in range(2000)}) == 2000


def test_node_name_is_the_address_without_scontrol() -> None:
    assert node_address("gpu01") == "gpu01"


def is_sweep(folder: Path, node: int, argument: str) -> bool:
    step = current_step({**STEP, "SLURM_NODEID": str(node)})
    return sweep.is_sweep(step, ["train.py", argument], step.tasks, [folder], print)


def test_each_command_of_a_wrapper_script_is_compared_with_its_counterparts(tmp_path: Path) -> None:
    def wrapper(node: int) -> list[bool]:
        return [is_sweep(tmp_path, node, argument) for argument in ("prepare", "train", f"seed{node // 2}")]

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(wrapper, range(3))) == [[False, False, True]] * 3


def test_tasks_that_cannot_compare_their_commands_warn(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(sweep, "WAIT_S", 0.0)
    assert not is_sweep(tmp_path, 0, "train")
    assert "warning: 2 of the step's tasks did not" in capsys.readouterr().out
    assert not is_sweep(Path(__file__), 0, "train")
    assert "warning: cannot compare" in capsys.readouterr().out


def test_start_error_is_printed_before_the_step_is_cancelled(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("keepstep.config.srun.options.terminate_other_tasks", lambda step: print("cancelled"))
    variables = {"KEEPSTEP_TOKEN": TOKEN, "SLURM_TASK_PID": str(os.getpid())}
    with pytest.raises(SystemExit, match="2"), launcher(tmp_path, {}, variables):
        raise UsageError("cannot start")
    assert capsys.readouterr().out.splitlines() == ["cannot start", "cancelled"]
