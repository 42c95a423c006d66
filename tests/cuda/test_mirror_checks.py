"""In transparent mode, a mirror checks each update without making the training thread wait for the GPU."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Iterator
from unittest import mock

import torch

from keepstep.worker.mirror.fingerprints import digest_of
from keepstep.worker.mirror.host_copies import AfterCopies
from keepstep.worker.mirror.rebuild import reachable
from tests.cuda.lane import Lane
from tests.cuda.stub import control
from tests.support.fused_adam import ApexAdam, EngineAdam, install_rules
from tests.support.mirrored_rank import CODEC, Net, Rank
from tests.support.mirrors import mirror_nodes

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
