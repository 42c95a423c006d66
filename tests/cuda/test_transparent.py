"""Unmodified scripts on NCCL recover bit for bit, and DDP's buckets still overlap with the backward pass."""

from __future__ import annotations

import asyncio
import ctypes
import dataclasses
import os
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from keepstep.patching.builtin_functions import unredirected
from tests.cuda import hardware
from tests.cuda.lane import Lane
from tests.cuda.stub import build, control
from tests.integration.agent.test_spare_forks import rejection_of_hook
from tests.stacks.checks import SCRIPTS as STACK_SCRIPTS
from tests.transparent.harness import (
    JobDescription,
    Kill,
    assert_continues,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills
from tests.transparent.test_change_kinds import check_kinds_of_changes
from tests.transparent.test_changes import check_resumes_after_changes
from tests.transparent.test_export import check_averages
from tests.transparent.test_forked_spares import JOB as FORKED_JOB
from tests.transparent.test_forked_spares import (
    check_forked_recovery,
    forked_replacements,
    hold_for_successors,
)
from tests.transparent.test_memory_save import check_saved_after_failed_warm_ups
from tests.transparent.test_rereading import check_catch_up, migrating_job

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("baselines")]

SCRIPTS = Path(__file__).parent / "scripts"
UNMODIFIED = SCRIPTS / "unmodified.py"


def test_ddp_and_other_collectives(tmp_path: Path) -> None:
    kills = [Kill(2, ranks=(2,), at="before backward"), Kill(6, ranks=(0,), at="communicated")]
    # The script's first all-reduce must not wait for the last rank, as it would by default, also under torchrun.
    job = JobDescription(
        UNMODIFIED, ["10"], ranks=3, timeout_s=120, environment={"NCCL_RUNTIME_CONNECT": "0"}
    )
    logs = [path.read_text() for path in check(tmp_path, job, kills).run_dir.glob("logs/*.stderr")]
    # The script's is_available() leaves NVML's device file open, which must not stop spares from running ahead.
    assert logs and not any("initialized a GPU driver" in log for log in logs)


def test_every_collective_is_replayed_or_restarts_its_rank(tmp_path: Path) -> None:
    kills = [Kill(4, at="only small collectives"), Kill(9, at="all collectives")]
    outcome = check(tmp_path, JobDescription(SCRIPTS / "every_collective.py", ["transparent"]), kills)
    assert outcome.incidents[-1]["restarted_in_place"] == [0]


@pytest.mark.timeout(600)
def test_migrations_target_catches_up_with_a_loader_that_pins_memory(tmp_path: Path) -> None:
    check_catch_up(tmp_path, migrating_job(tmp_path, "workers", "--device", "cuda"))


def test_every_collective_in_model_aware_mode(lane: Lane) -> None:
    lane.assert_recovers([str(SCRIPTS / "every_collective.py"), "model-aware"], "rank=1,step=4,at=forward")


def test_many_groups_share_the_sockets_of_the_world(stub: Lane, tmp_path: Path) -> None:
    kills = [Kill(4, at="before the CPU tensors"), Kill(8, at="after the CPU tensors")]
    check(
        tmp_path, JobDescription(SCRIPTS / "many_groups.py", ["transparent"], ranks=3, timeout_s=250), kills
    )


def test_many_groups_in_model_aware_mode(stub: Lane) -> None:
    program = [str(SCRIPTS / "many_groups.py"), "model-aware"]
    stub.assert_recovers(program, "rank=1,step=3,at=forward", ranks=3)


def test_streams_events_and_graphs_on_a_gpu_that_is_never_selected(stub: Lane, tmp_path: Path) -> None:
    job = JobDescription(SCRIPTS / "cuda_objects.py", ranks=3)  # the victim and a survivor are not on GPU 0
    [incident] = check(tmp_path, job, [Drills(step=12), Kill(60, at="prefetching")]).incidents
    assert incident["bit_exact"] and "restarted_in_place" not in incident


def test_capture_that_starts_before_the_gpu_is_idle_holds_its_copies(stub: Lane, tmp_path: Path) -> None:
    job = JobDescription(SCRIPTS / "runs_ahead.py")
    outcome = check(tmp_path, job, [Kill(9, at="before the last collective")])
    assert outcome.incidents[0]["restarted_in_place"] == [0]
    assert outcome.incidents[0]["comparison"]["loss_ranks"] >= 1
    assert any(
        "before the GPU was idle" in path.read_text() for path in outcome.run_dir.glob("logs/*.stderr")
    )


def fail_communicator_while_a_peer_is_busy() -> None:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    woken = Path(os.environ["KEEPSTEP_RUN_DIR"], "woken")
    for step in range(8):
        if step == 5 and dist.get_rank() == 1:
            ctypes.PyDLL(None).sleep(2)  # holds the GIL, so that this rank cannot freeze its log
            woken.touch()
        work = dist.all_reduce(value := torch.ones(1, device="cuda"), async_op=True)
        if step == 5 and dist.get_rank() == 0:
            control.inject_nccl_error()
            unredirected(torch._C._cuda_synchronize)()
            assert woken.exists(), "the communicator was aborted too early"
        work.wait()
        assert value.item() == 2
        model(value.expand(4)).sum().backward()
        optimizer.step()


def test_nccl_error_aborts_nothing_before_all_logs_are_frozen(stub: Lane) -> None:
    job = stub.run(fail_communicator_while_a_peer_is_busy)
    assert job.status == 0 and [one["steps_lost"] for one in job.ledger("incident_closed")] == [0], job.output


def train_with_rank_1_compiled() -> None:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loss_of = torch.compile(lambda outputs: outputs.sum(), backend="eager", disable=dist.get_rank() == 0)
    for _ in range(4):
        loss_of(model(torch.ones(4, device="cuda"))).backward()
        optimizer.step()


def test_compiled_rank_names_the_gpu_for_which_spares_must_fill_caches(lane: Lane) -> None:
    job = lane.run(train_with_rank_1_compiled)
    sources = [note for note in job.ledger("note") if note.get("check") == "source"]
    device = "cuda:0" if hardware.shares_gpu() else "cuda:1"
    assert {note["rank"]: note["traits"][3:] for note in sources} == {0: [], 1: [device]}, job.output


def test_hsdp_restarts_the_ranks_that_have_communicated(tmp_path: Path) -> None:
    job = JobDescription("sharded.py", ["hsdp", "6", "cuda"], ranks=4, timeout_s=200)
    outcome = check(tmp_path, job, [Kill(2, ranks=(1,), at="reduced")])
    assert 0 in outcome.incidents[0]["restarted_in_place"]


@pytest.mark.parametrize("flag", ["--keep-gradients", "--embedding-only"])
def test_gradients_with_other_placements_are_rebuilt_from_mirrors(tmp_path: Path, flag: str) -> None:
    job = JobDescription("llama_plan.py", ["10", "--device", "cuda", flag])
    [incident] = check(tmp_path, job, [Kill(7, ranks=(1,), at="before backward")]).incidents
    assert "1" in incident["rebuilt_from_mirrors"]


def test_fsdp_is_rebuilt_from_mirrors(tmp_path: Path) -> None:
    job = JobDescription(
        "unreplicated.py",
        ["fsdp", "6", "cuda"],
        options=("--redundancy", "mirror"),
        timeout_s=120,
    )
    [incident] = check(tmp_path, job, [Kill(3, ranks=(1,), at="reduced")]).incidents
    assert sorted(incident["rebuilt_from_mirrors"]) == ["0", "1"]


@pytest.mark.parametrize("pattern", ["muon", "one_group_at_a_time", "container"])
def test_optimizer_that_communicates_or_hides_parameters_is_rebuilt(tmp_path: Path, pattern: str) -> None:
    job = JobDescription(
        STACK_SCRIPTS / "optimizer_patterns.py", [pattern, "6" if pattern == "muon" else "10", "cuda"]
    )
    [incident] = check(tmp_path, job, [Kill(7, at="within")]).incidents
    assert "1" in incident["rebuilt_from_mirrors"] and "inexact_reason" not in incident


def test_average_of_one_rank_is_rebuilt(tmp_path: Path) -> None:
    job = JobDescription(STACK_SCRIPTS / "private_average.py", ["17", "cuda"])
    [incident] = check(tmp_path, job, [Kill(21, ranks=(0,), at="reduced")]).incidents
    assert "0" in incident["rebuilt_from_mirrors"] and "inexact_reason" not in incident


def test_equal_tensors_come_from_a_peer_that_restarts(tmp_path: Path) -> None:
    job = JobDescription(STACK_SCRIPTS / "gathered_weights.py", ["7", "-1", "cuda"])
    [incident] = check(tmp_path, job, [Kill(5, at="reduced")]).incidents
    assert incident["restarted_in_place"] == [0] and "inexact_reason" not in incident


def test_equal_tensors_are_saved_from_the_agents_memory(tmp_path: Path) -> None:
    job = JobDescription(STACK_SCRIPTS / "gathered_weights.py", ["10", "-1", "cuda"])
    check_saved_after_failed_warm_ups(tmp_path, job, Kill(8, at="before the last bucket"))


def test_fsdp_resumes_from_what_a_survivor_has_saved(tmp_path: Path) -> None:
    options = ("--checkpoint-every", "5steps", "--max-restarts", "0", "--spare-timeout", "0.1")
    job = JobDescription("preempted.py", ["fsdp", "cuda"], spares=0)
    baseline = run_baseline(tmp_path / "baseline", job)
    job = dataclasses.replace(job, options=options, checkpoints=tmp_path / "checkpoints")
    first = run_protected(tmp_path / "first", job, [Kill(8, at="reduced")])
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.announcements[0].step == 8, first.describe()
    assert "saved step" in second.console, second.describe()
    assert_continues(baseline, first, second)


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_averages_are_exported(tmp_path: Path, layout: str) -> None:
    check_averages(tmp_path, layout, "cuda")


def test_fsdp_resumes_after_changes(tmp_path: Path) -> None:
    check_resumes_after_changes(tmp_path, JobDescription("months.py", ["fsdp", "--device", "cuda"]))


def test_each_kind_of_change_equals_one_by_hand_or_is_refused(tmp_path):
    check_kinds_of_changes(tmp_path, "own", "indexed", "--device=cuda")


def test_ranks_restart_from_prestarted_processes(stub: Lane, tmp_path: Path) -> None:
    job = JobDescription(
        "unreplicated.py",
        ["fsdp", "24", "cuda"],
        spares=0,
        preload=None,
        options=("--redundancy", "mirror"),
        environment={"PYTHONPATH": build.prepend("PYTHONPATH", build.HERE / "startup")},
    )
    outcome = check(tmp_path, job, [hold_for_successors(18), Kill(20, ranks=(1,), at="before clipping")])
    [incident] = outcome.incidents
    assert incident["restarted_in_place"] == [0]
    for worker in incident["replacements"].values():
        assert "was prestarted" in (outcome.run_dir / "logs" / f"worker-{worker}.stderr").read_text()
    assert all(forked_replacements(outcome))


def test_spares_and_drills_are_forked_by_default(stub: Lane, tmp_path: Path) -> None:
    variables = {"PYTHONPATH": build.prepend("PYTHONPATH", build.HERE / "startup")}
    check_forked_recovery(
        tmp_path, dataclasses.replace(FORKED_JOB, arguments=["cuda"], environment=variables)
    )


def test_server_that_has_initialized_cuda_forks_no_spare(stub: Lane, tmp_path: Path) -> None:
    # Importing torch tries this optional package.
    code = "import ctypes; ctypes.CDLL('libcuda.so.1').cuInit(0); raise ImportError"
    assert "initializes a GPU driver" in asyncio.run(rejection_of_hook(tmp_path, "opt_einsum", code))
