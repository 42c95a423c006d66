"""In transparent mode, a mirror checks each update without making the training thread wait for the GPU."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Iterator
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from keepstep.transparent.mirroring.rebuilder import STASHED_TENSORS
from keepstep.worker.mirror import trial
from keepstep.worker.mirror.fingerprints import digest_of
from keepstep.worker.mirror.host_copies import AfterCopies
from keepstep.worker.mirror.rebuild import reachable
from tests.cuda.lane import Lane
from tests.cuda.stub import control
from tests.support.fused_adam import ApexAdam, EngineAdam, install_rules
from tests.support.mirrored_rank import CODEC, Net, Rank
from tests.support.mirrors import mirror_nodes
from tests.transparent.harness import JobDescription, Kill, check

FUSED_ADAMW = functools.partial(torch.optim.AdamW, fused=True)  # its step counters are on the GPU


@contextlib.contextmanager
def steady_rank(factory=FUSED_ADAMW) -> Iterator[Rank]:
    with mirror_nodes("a") as nodes:
        rank = Rank(
            nodes, lambda model: [factory(model.parameters())], lambda: Net().cuda(), resumes_script=True
        )
        rank.check_rebuilds = False
        with rank.start():
            yield rank.train(5)


def end_a_step_without_waiting() -> None:
    with steady_rank() as rank:
        rank.backward()
        assert rank.mirror.log_update(rank.next_lineage, rank.optimizers[0])
        rank.update()
        rank.lineage = rank.next_lineage
        control.configure(copy_ms=50)
        with control.count() as counted:
            rank.mirror.begin_step(rank.lineage)
        assert (counted.synchronizations, counted.host_waits) == (0, 0), counted
        # The checksums reach the mirror although the training thread does nothing more.
        for _ in range(600):
            with rank.reader() as reader:
                if reachable(reader)[rank.lineage]:
                    break
            time.sleep(0.05)
        control.configure()
        assert rank.successor().restore(rank.lineage).extra is not None
        assert rank.mirror.digest == digest_of(rank.shard().contents(), CODEC)
        with mock.patch.object(AfterCopies, "_await_copies"):  # the training thread gets there first
            control.configure(copy_ms=2)
            rank.train(2).train_and_resume(1)


def test_checksums_are_sent_without_a_second_stall(stub: Lane) -> None:
    stub.spawn(end_a_step_without_waiting)


def rebuild_after_changes() -> None:
    def surprise(rank: Rank) -> None:
        Rank.update(rank)
        rank.model.frozen.bias.data[1] += 1

    with steady_rank() as rank:
        rank.train_and_resume(1, update=surprise).train_and_resume(2)
        state = rank.optimizers[0].state[rank.model.head.weight]
        state["exp_avg"] = state["exp_avg"] + 1
        state["offloaded"] = torch.ones(3, device="cuda")
        rank.train_and_resume(1)
        state["offloaded"] = state["offloaded"].cpu()
        rank.train_and_resume(2)
    install_rules()
    for factory in (ApexAdam, EngineAdam):
        with steady_rank(factory) as rank:
            assert rank.train_and_resume(2).most_replayed > 0


def test_rebuilds_are_exact_with_late_checks(lane: Lane) -> None:
    lane.spawn(rebuild_after_changes)


def try_large_parameters() -> None:
    sizes, apply_update = [], trial.apply_update

    def replay(error, shard, owner, contents, *rest) -> None:
        sizes.extend(tensor.numel() for tensor in contents.tensors.values())
        apply_update(shard, owner, contents, *rest)
        for tensor in contents.tensors.values():
            if tensor.numel() == 1024:
                tensor += error

    for resumes_script, error in ((False, 0), (True, 0), (True, 1)):
        with (
            mock.patch.multiple(trial, _BUDGET_BYTES=16 << 10, apply_update=functools.partial(replay, error)),
            mirror_nodes("a") as nodes,
            Rank(nodes, model=lambda: Net().cuda(), resumes_script=resumes_script) as rank,
        ):
            rank.check_rebuilds = False
            rank.start().train(4)
            assert rank.mirror.has_full_snapshots == bool(error), (resumes_script, rank.reports[-1])
    assert max(sizes) == 1024 < rank.model.embedding.weight.numel()


def test_trial_copies_only_a_part_of_a_large_parameter(lane: Lane) -> None:
    lane.spawn(try_large_parameters)


def count_waits_after_updates() -> None:
    dist.init_process_group("nccl")
    torch.cuda.set_device(dist.get_rank())
    model = fully_shard(torch.nn.Linear(8, 8).cuda())
    totals, waits = [], []

    class Counting(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                parameter -= parameter.grad
            totals.append(control.totals()["synchronizations"])

    optimizer = Counting(model.parameters(), {})
    for _ in range(14):
        model(torch.ones(8, device="cuda")).sum().backward()
        optimizer.step()
        waits.append(control.totals()["synchronizations"] - totals[-1])
        optimizer.zero_grad()
    assert not any(waits[-4:]), waits


def test_sharded_job_does_not_wait_after_an_update(stub: Lane) -> None:
    job = stub.run(count_waits_after_updates)
    assert job.status == 0 and "mirrors: 2 ranks" in job.output, job.output
    assert "protection off" not in job.output, job.output


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("baselines")
def test_job_survives_a_node_loss_after_late_checks(tmp_path) -> None:
    job = JobDescription("unreplicated.py", ["fsdp", "12", "cuda"], nodes=2, timeout_s=200)
    [incident] = check(tmp_path, job, [Kill(9, ranks=(1,), at="reduced", node=True)]).incidents
    assert sorted(incident["rebuilt_from_mirrors"]) == ["0", "1"]
    assert STASHED_TENSORS not in str(incident)  # the survivor's stash had its checksums
