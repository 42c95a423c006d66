"""What a script does at the wrong place is refused at once, in a line that says the cure."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset

from keepstep.errors import StepInterrupted, UsageError
from keepstep.trainer.distributed.process_group import ElasticGroup
from keepstep.trainer.distributed.registry import Groups, Place
from keepstep.trainer.validation.late_backward import refuse_later_backward


class Talkative(Dataset):
    """A dataset that reduces something over all ranks: in whichever process it is read."""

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
    """One of a spare that rehearses alone: it needs no peers."""
    registry = Groups(2)
    group = ElasticGroup(registry, "world", [0, 1], 0, 2)
    registry.add(group)
    registry.settle(solo=True)
    return group


@pytest.mark.timeout(60)
@pytest.mark.parametrize("solo", [True, False])
def test_a_collective_in_a_loader_worker_is_refused_in_training_and_in_rehearsal(
    solo: bool, group: ElasticGroup
) -> None:
    group.registry.settle(place=Place.STEP, solo=solo)
    with pytest.raises(UsageError, match="allreduce in a DataLoader's worker process"):
        next(iter(DataLoader(Talkative(group), num_workers=1, multiprocessing_context="fork")))


@pytest.mark.timeout(60)
def test_the_training_process_communicates_on_beside_its_loader_workers(group: ElasticGroup) -> None:
    quiet = DataLoader(torch.arange(4), num_workers=1, multiprocessing_context="fork")
    assert len(list(quiet)) == 4
    heard = [float(value) for value in DataLoader(Talkative(group), batch_size=None)]
    assert heard == [0, 2, 4, 6], "alone it answers as if the other rank were its twin"


def test_while_the_job_recovers_the_training_thread_leaves_a_lost_step_and_no_other_thread_gets_an_answer(
    group: ElasticGroup,
) -> None:
    """An asynchronous checkpoint would write the rubbish down."""
    group.registry.settle(place=Place.STEP, solo=False)
    group.registry.poison("a peer has died")
    value = torch.ones(1)
    with pytest.raises(StepInterrupted, match="the rest of this step is void"):
        group.allreduce([value], dist.AllreduceOptions())
    assert value == 1

    group.registry.settle(place=Place.AFTER_GATE)  # what follows the gate is done once, and to its end
    group.allreduce([value], dist.AllreduceOptions())
    assert value == 2, "as if the other rank were its twin"
    with (
        ThreadPoolExecutor(1) as background,
        pytest.raises(ConnectionError, match="this thread's work is void"),
    ):
        background.submit(group.allreduce, [value], dist.AllreduceOptions()).result()


def test_a_group_that_the_script_has_destroyed_is_refused_with_the_cure(group: ElasticGroup) -> None:
    group.registry.settle(place=Place.STEP, solo=False)
    group.shutdown()
    with pytest.raises(UsageError, match=r"ranks \[0, 1\] is not connected\. .*after the loop only"):
        group.allreduce([torch.ones(1)], dist.AllreduceOptions())


def test_a_collective_in_the_last_work_of_one_rank_is_refused_unless_it_asks_nobody_else() -> None:
    registry = Groups(2)
    world, alone = (ElasticGroup(registry, "", ranks, 0, len(ranks)) for ranks in ([0, 1], [0]))
    registry.settle(place=Place.LAST_WORK)
    value = torch.full((1,), 3.0)
    with pytest.raises(UsageError, match=r"allreduce in the work of run.finish\(\): only rank 0 does it"):
        world.allreduce([value], dist.AllreduceOptions())
    alone.allreduce([value], dist.AllreduceOptions()).wait()
    assert value == 3


class TwoNetworks:
    """A generator and a discriminator, each with an optimizer; `committed` stands for the passed gate."""

    def __init__(self) -> None:
        self.networks = [torch.nn.Linear(2, 2) for _ in range(2)]
        self.optimizers = [torch.optim.SGD(network.parameters(), lr=0.1) for network in self.networks]
        self.committed = False
        refuse_later_backward(self.optimizers, lambda: self.committed)

    def backward(self, which: int) -> None:
        self.networks[which](torch.ones(1, 2)).sum().backward()

    def update(self, which: int) -> None:
        self.optimizers[which].step()
        self.committed = True


def test_a_backward_between_two_updates_of_a_block_is_refused() -> None:
    pair = TwoNetworks()
    pair.backward(0)
    pair.update(0)
    with pytest.raises(UsageError, match="Give each update a block of its own"):
        pair.backward(1)


def test_two_updates_behind_every_backward_are_one_step_and_the_next_block_may_compute_again() -> None:
    pair = TwoNetworks()
    for _ in range(2):
        pair.committed = False
        for which in range(2):
            pair.backward(which)
        for which in range(2):
            pair.update(which)


def test_one_optimizer_costs_no_hooks() -> None:
    network = torch.nn.Linear(2, 2)
    refuse_later_backward([torch.optim.SGD(network.parameters(), lr=0.1)], lambda: True)
    network(torch.ones(1, 2)).sum().backward()
