"""A `ChecksumPlan` gives the defined checksums at every run. `tests/cuda/test_checksum_plans.py` covers GPUs."""

import functools
import operator
import random
from itertools import chain
from unittest import mock

import pytest
import torch

from keepstep.worker.tensors.checksums import ChecksumPlan, checksums, equally_spaced
from tests.support.random_tensors import defined_checksum, random_bytes, random_tensors
from tests.support.work import lines_run

CPU = torch.device("cpu")
RELEASED = 3573561149785157846307  # what release 0.6.0 gives for the tensors below


@pytest.mark.parametrize("seed", range(3))
def test_plan_gives_the_defined_checksums_after_writes(seed):
    tensors = random_tensors(seed, 24, 140_000)
    plan = ChecksumPlan(tensors, CPU)
    for _ in range(2):
        assert plan.run().tolist() == list(map(defined_checksum, tensors))
        for tensor in tensors:
            tensor[:1] = 3


def test_checksums_are_those_of_release_0_6():
    found = checksums({str(number): tensor for number, tensor in enumerate(random_tensors(7, 300, 9000))})
    assert (
        functools.reduce(operator.xor, (n * value for n, value in enumerate(found.values(), 1))) == RELEASED
    )


@pytest.mark.filterwarnings("ignore:ComplexHalf")
@pytest.mark.parametrize(
    "name", ["float8_e4m3fn", "float16", "uint32", "uint4", "bits16", "complex32", "complex64"]
)
def test_checksum_of_a_rare_dtype_is_that_of_its_bytes(name):
    data = random_bytes(random.Random(0), 5000)
    assert checksums({name: data.view(getattr(torch, name))}) == {name: defined_checksum(data)}


def test_plan_without_tensors_has_no_checksums():
    assert ChecksumPlan([], CPU).run().tolist() == []


def test_tensors_are_read_singly_without_memory_to_pack_them():
    tensors = random_tensors(0, 20, 9000)
    with mock.patch.object(torch.Tensor, "index_add_", side_effect=torch.OutOfMemoryError) as failing:
        assert ChecksumPlan(tensors, CPU).run().tolist() == list(map(defined_checksum, tensors))
    assert failing.called


def test_plan_rejects_a_freed_storage():
    plan = ChecksumPlan([tensor := torch.ones(9)], CPU)
    plan.run()
    tensor.untyped_storage().resize_(0)
    with pytest.raises(RuntimeError, match="out of bounds"):
        plan.run()


def test_plan_does_not_hinder_swap_tensors():
    plan = ChecksumPlan([tensor := torch.ones(3, 3)], CPU)
    plan.run()
    torch.utils.swap_tensors(tensor, torch.zeros(3, 3))
    assert not tensor.any()


def test_repeated_run_does_no_python_work_per_tensor():
    def lines(count):
        plan = ChecksumPlan([torch.ones(3, 5) for _ in range(count)], CPU)
        plan.run()
        return lines_run(plan.run)

    assert lines(100) == lines(2)


@pytest.mark.parametrize("seed", range(20))
def test_equally_spaced_ranges_hold_each_address_once(seed):
    addresses = sorted(random.Random(seed).sample(range(0, 800, 8), 40))
    ranges = list(equally_spaced(addresses, 200))
    assert sorted(chain.from_iterable(ranges)) == addresses
    assert max(found[-1] - found[0] for found in ranges) <= 200
    assert len(ranges) <= 21


def test_equally_spaced_ranges_follow_repeated_layers():
    addresses = [1000 * layer + offset for layer in range(9) for offset in (0, 8, 24)]
    assert list(equally_spaced(addresses, 8000)) == [
        range(offset, 9000 + offset, 1000) for offset in (0, 8, 24)
    ]
    assert max(map(len, equally_spaced(addresses, 7999))) == 8
