"""Misplaced collectives and updates are rejected at once, with a message that names the fix."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset

from keepstep.errors import StepInterrupted, UsageError
from keepstep.model_aware.collectives.process_group import ElasticGroup
from keepstep.model_aware.collectives.registry import GroupRegistry
from keepstep.model_aware.validation.late_backward import reject_late_backward
from keepstep.worker.groups.status import ScriptPlace


class ReducingDataset(Dataset):
    """A dataset that runs an all-reduce in whichever process reads it."""

    def __init__(self, group: ElasticGroup) -> None:
        self.group = group

    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> torch.Tensor:
        value = torch.tensor([float(index)])
        self.group.allreduce([value], dist.AllreduceOptions())
        return value


@pytest.fixture
def group() -> ElasticGroup:
    """A group in warm-up mode, which needs no peers."""
    registry = GroupRegistry(2)
    group = ElasticGroup(registry, "world", [0, 1], 0, 2)
    registry.add(group)
    registry.set_state(warming_up=True)
    return group


@pytest.mark.slow
@pytest.mark.timeout(60)
@pytest.mark.parametrize("warming_up", [True, False])
def test_collective_in_loader_worker_is_rejected_in_training_and_warmup(
    warming_up: bool, group: ElasticGroup
) -> None:
    group.registry.set_state(place=ScriptPlace.STEP, warming_up=warming_up)
    with pytest.raises(UsageError, match="allreduce in a DataLoader's worker process"):
        next(iter(DataLoader(ReducingDataset(group), num_workers=1, multiprocessing_context="fork")))


@pytest.mark.timeout(60)
def test_training_process_still_communicates_after_forking_loader_workers(group: ElasticGroup) -> None:
    quiet = DataLoader(torch.arange(4), num_workers=1, multiprocessing_context="fork")
    assert len(list(quiet)) == 4
    errors = [float(value) for value in DataLoader(ReducingDataset(group), batch_size=None)]
    assert errors == [0, 2, 4, 6], "faked as if the other rank were a copy"


def test_recovery_interrupts_training_thread_and_fails_background_collectives(
    group: ElasticGroup,
) -> None:
    """Otherwise an asynchronous checkpoint would save placeholder values."""
    group.registry.set_state(place=ScriptPlace.STEP, warming_up=False)
    group.registry.abort("a peer has died")
    value = torch.ones(1)
    with pytest.raises(StepInterrupted, match="this step is aborted"):
        group.allreduce([value], dist.AllreduceOptions())
    assert value == 1

    group.registry.set_state(
        place=ScriptPlace.AFTER_BARRIER
    )  # code after the barrier runs once, to completion
    group.allreduce([value], dist.AllreduceOptions())
    assert value == 2, "faked as if the other rank were a copy"
    with (
        ThreadPoolExecutor(1) as background,
        pytest.raises(ConnectionError, match="discard this thread's work"),
    ):
        background.submit(group.allreduce, [value], dist.AllreduceOptions()).result()


def test_collective_on_destroyed_group_is_rejected(group: ElasticGroup) -> None:
    group.registry.set_state(place=ScriptPlace.STEP, warming_up=False)
    group.shutdown()
    with pytest.raises(UsageError, match=r"ranks \[0, 1\] is not connected\. .*only after the loop"):
        group.allreduce([torch.ones(1)], dist.AllreduceOptions())


def test_collective_in_finish_is_rejected_unless_group_has_one_rank() -> None:
    registry = GroupRegistry(2)
    world, alone = (ElasticGroup(registry, "", ranks, 0, len(ranks)) for ranks in ([0, 1], [0]))
    registry.set_state(place=ScriptPlace.FINISH)
    value = torch.full((1,), 3.0)
    with pytest.raises(UsageError, match=r"allreduce inside run.finish\(\): only rank 0 runs"):
        world.allreduce([value], dist.AllreduceOptions())
    alone.allreduce([value], dist.AllreduceOptions()).wait()
    assert value == 3


class TwoNetworks:
    """A generator and a discriminator with an optimizer each. `committed` means the barrier was passed."""

    def __init__(self) -> None:
        self.networks = [torch.nn.Linear(2, 2) for _ in range(2)]
        self.optimizers = [torch.optim.SGD(network.parameters(), lr=0.1) for network in self.networks]
        self.committed = False
        reject_late_backward(self.optimizers, lambda: self.committed)

    def backward(self, which: int) -> None:
        self.networks[which](torch.ones(1, 2)).sum().backward()

    def update(self, which: int) -> None:
        self.optimizers[which].step()
        self.committed = True


def test_backward_between_two_updates_of_a_block_is_rejected() -> None:
    pair = TwoNetworks()
    pair.backward(0)
    pair.update(0)
    with pytest.raises(UsageError, match="Use a separate block for each optimizer update"):
        pair.backward(1)


def test_two_updates_after_all_backward_passes_form_one_step() -> None:
    pair = TwoNetworks()
    for _ in range(2):
        pair.committed = False
        for which in range(2):
            pair.backward(which)
        for which in range(2):
            pair.update(which)


def test_single_optimizer_installs_no_hooks() -> None:
    network = torch.nn.Linear(2, 2)
    reject_late_backward([torch.optim.SGD(network.parameters(), lr=0.1)], lambda: True)
    assert not any(parameter._post_accumulate_grad_hooks for parameter in network.parameters())
    network(torch.ones(1, 2)).sum().backward()
