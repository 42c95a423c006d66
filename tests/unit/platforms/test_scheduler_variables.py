"""The scheduler's variables, from the first node's environment to a worker's on another node."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from keepstep.agent.workers.environment import forkserver_environment, worker_environment
from keepstep.config.options import resolve_run_options
from keepstep.platforms.scheduler_variables import SCHEDULER_VARIABLE, of_batch_job
from keepstep.platforms.slurm.variables import with_first_nodes
from keepstep.wire.messages import JobSpec
from keepstep.worker.session import rank_environment
from tests.prefork.commands import PreforkPopen
from tests.unit.agent.test_config_and_environment import PLACE, spec


def step(nodes: int, index: int = 0, job: str = "812") -> dict[str, str]:
    """Return the variables of the first of a node's two tasks."""
    nodelist = f"n[1-{nodes}]" if nodes > 1 else "n1"
    repeats = f"(x{nodes})" if nodes > 1 else ""
    values = {
        **dict.fromkeys(("NNODES", "JOB_NUM_NODES", "STEP_NUM_NODES"), nodes),
        **dict.fromkeys(("NTASKS", "NPROCS", "STEP_NUM_TASKS", "GPUS"), 2 * nodes),
        **dict.fromkeys(("NODELIST", "JOB_NODELIST", "STEP_NODELIST"), nodelist),
        **dict.fromkeys(("TASKS_PER_NODE", "STEP_TASKS_PER_NODE", "JOB_CPUS_PER_NODE"), f"2{repeats}"),
        "JOB_ID": job,
        "STEP_ID": 3,
        "NODEID": index,
        "PROCID": 2 * index,
    }
    return {f"SLURM_{name}": str(value) for name, value in values.items()}


OTHER_JOB = step(1, job="900")


def job_of(
    first_node: dict[str, str], nnodes: str = "2", spares: str = "2", controller: bool = False
) -> JobSpec:
    given = {"nnodes": nnodes, "nproc_per_node": "2", "spares": spares}
    options = resolve_run_options(
        given if controller else given | {"rdzv_endpoint": "127.0.0.1:29400", "node_rank": "0"},
        script=__file__,
        args=(),
        launch="script",
        both=False,
        environ=first_node | {"KEEPSTEP_JOB_TOKEN": "0123456789abcdefghijklmnopqrstuvwxyz"},
        directory=Path("/nonexistent"),
        controller_only=controller,
    )
    return spec(world_size=options.world_size, ranks_per_node=2, env=options.env)


def seen(job: JobSpec, rank: int | None, node: dict[str, str] = OTHER_JOB) -> dict[str, str]:
    return worker_environment(job, replace(PLACE, rank=rank, slot=0), "token", node)


@pytest.mark.parametrize("node", [step(3, 1), step(3, 2), OTHER_JOB, {}])
def test_rank_sees_the_job_without_spares_on_any_node(node: dict[str, str]) -> None:
    assert seen(job_of(step(3)), 3, node).items() >= step(2, 1).items()


@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_counts_follow_an_elastic_jobs_size(nodes: int) -> None:
    job = replace(job_of(step(3), "1:3", spares="0"), world_size=2 * nodes)
    assert seen(job, 0).items() >= step(nodes).items()


def test_local_and_secret_variables_stay_on_their_node() -> None:
    job = job_of(step(3) | dict.fromkeys(("SLURM_JWT", "SLURM_TMPDIR", "SLURM_JOB_GPUS"), "private"))
    assert "private" not in str(job)


def test_job_of_a_sweep_keeps_its_index() -> None:
    task = step(4, 3) | {"JOB_COMPLETION_INDEX": "7"}
    assert seen(job_of(task, "1"), None).items() >= task.items()


@pytest.mark.parametrize("first", [0, 2])
def test_jobs_that_share_a_step_keep_its_variables(first: int) -> None:
    node = step(4, first + 1)
    assert seen(job_of(step(4, first), spares="0"), 2, node).items() >= node.items()


def test_controller_in_another_allocation_changes_nothing() -> None:
    assert seen(job_of(step(3), controller=True), 2).items() >= OTHER_JOB.items()


def test_submitted_job_has_a_task_for_each_training_node() -> None:
    batch = of_batch_job({"SLURM_JOB_ID": "812", "SLURM_JOB_NODELIST": "n[1-3]"})
    variables = seen(job_of({SCHEDULER_VARIABLE: batch.encode()}, controller=True), 2)
    names = ("JOB_ID", "NTASKS", "PROCID", "STEP_NODELIST")
    assert [variables[f"SLURM_{name}"] for name in names] == ["812", "2", "1", "n[1-2]"]


def test_cyclic_tasks_are_numbered_by_node() -> None:
    assert seen(job_of(step(3) | {"SLURM_GTIDS": "0,3"}), 2)["SLURM_PROCID"] == "1"


def test_nodes_outside_the_step_stay_in_the_allocation() -> None:
    variables = with_first_nodes(step(3) | {"SLURM_JOB_NODELIST": "z,n[1-3]", "SLURM_JOB_NUM_NODES": "4"}, 2)
    names = ("JOB_NODELIST", "JOB_NUM_NODES", "NNODES")
    assert [variables[f"SLURM_{name}"] for name in names] == ["z,n1,n2", "3", "2"]


@pytest.mark.parametrize("name", step(3))
def test_value_that_the_user_has_set_stays(name: str) -> None:
    assert with_first_nodes(step(3) | {name: "[own"}, 2)[name] == "[own"


def test_kubeflows_spare_pod_gets_the_ranks_index() -> None:
    def pod(nodes: str, index: str) -> dict[str, str]:
        return {"PET_NNODES": nodes, "PET_NODE_RANK": index, "JOB_COMPLETION_INDEX": index}

    assert seen(job_of(pod("3", "0")), 2, pod("3", "2")).items() >= pod("2", "1").items()


@pytest.fixture
def wait_for_rank(monkeypatch: pytest.MonkeyPatch) -> Iterator[mock.Mock]:
    """Make this process a spare that will get rank 2."""
    monkeypatch.setattr(rank_environment, "_pending", None)
    with mock.patch.dict(os.environ, seen(job_of(step(3)), None, step(3, 2))):
        rank_environment.guard_rank_variables(wait := mock.Mock(return_value=2))
        yield wait
        os.environ.__class__ = os._Environ


def test_spare_reads_counts_without_waiting(wait_for_rank: mock.Mock) -> None:
    assert os.environ["SLURM_NNODES"] == "2"
    assert "SLURM_PROCID" in os.environ
    assert os.environ.get("JOB_COMPLETION_INDEX") is None
    wait_for_rank.assert_not_called()


def test_spare_starts_a_program_without_waiting(wait_for_rank: mock.Mock) -> None:
    os.environ["LOCAL_RANK"] = "0"  # which a library's listing leaves out
    # An earlier test may have installed the subclass, whose reads of the environment count as the script's.
    [standard_popen] = PreforkPopen.__bases__
    assert standard_popen(["/bin/true"], close_fds=False).wait(60) == 0  # passes os.environ to posix_spawn
    wait_for_rank.assert_not_called()


@pytest.mark.usefixtures("wait_for_rank")
def test_spare_waits_for_its_node_number() -> None:
    assert os.environ["SLURM_NODEID"] == "1"


@pytest.mark.usefixtures("wait_for_rank")
@pytest.mark.parametrize("value", [None, "own"])
def test_spare_keeps_the_scripts_change(value: str | None) -> None:
    if value is None:
        del os.environ["SLURM_PROCID"]
    else:
        os.environ["SLURM_PROCID"] = value
    rank_environment.set_rank_environment(2)
    assert os.environ.get("SLURM_PROCID") == value


def test_preloaded_module_that_reads_a_node_number_is_noticed(tmp_path: Path) -> None:
    server = forkserver_environment(job_of(step(3)), tmp_path)
    with mock.patch.dict(os.environ, server), rank_environment.recording_rank_reads() as readers:
        os.environ.copy()
        assert not readers
        assert os.environ["SLURM_PROCID"]
        assert readers
