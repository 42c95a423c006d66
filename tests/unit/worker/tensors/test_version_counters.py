"""Version counters that are read in bulk equal those of the getter."""

import random

import pytest
import torch

from keepstep.worker.tensors import version_counters
from keepstep.worker.tensors.version_counters import NO_COUNTER, own_versions
from tests.unit.worker.tensors.test_guard import distributed, random_tensor


def check_random_writes():
    rng = random.Random(0)
    tensors = [random_tensor(rng, "cpu") for _ in range(30)]
    tensors += [tensors[0].detach(), tensors[0].data, torch.ones(2).to_sparse(), distributed(torch.ones(2))]
    with torch.inference_mode():
        without_counter = torch.ones(2)
    for _ in range(20):
        torch.autograd.graph.increment_version(rng.choices(tensors, k=10))
        assert own_versions([*tensors, without_counter]) == [
            *(tensor._version for tensor in tensors),
            NO_COUNTER,
        ]


@pytest.mark.usefixtures("either_implementation")
def test_versions_equal_those_of_the_getter():
    check_random_writes()


@pytest.mark.usefixtures("extension")
def test_counters_are_found_in_this_pytorch():
    assert version_counters._offsets() is not None


@pytest.mark.usefixtures("extension")
def test_getters_are_used_if_the_counters_are_elsewhere(monkeypatch, request):
    found = version_counters._find_offsets()
    monkeypatch.setattr(version_counters, "_find_offsets", lambda: found._replace(version_in_counter=0))
    request.addfinalizer(version_counters._offsets.cache_clear)
    version_counters._offsets.cache_clear()
    assert version_counters._offsets() is None
    check_random_writes()
