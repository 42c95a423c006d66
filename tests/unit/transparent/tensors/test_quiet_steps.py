"""A quiet step does no work for each tensor or object, and a change after many such steps is still captured."""

import gc
import logging
import random

import numpy as np
import pytest
import torch

from keepstep.transparent.integrations.log_files import LogFiles
from keepstep.transparent.tensors.serving.update_generators import GlobalGenerators
from keepstep.transparent.tensors.storages import readings
from keepstep.worker.process import native
from tests.support.quiet_ranks import CHANGES, Layers, QuietRank, ShardedLayers, check_random_changes

SCRIPTS = [Layers, ShardedLayers]
SMALL_LAYERS = 16
LARGE_LAYERS = 256
MAX_CALLS = 2500  # for the small model
# A layer has 6 tensors and about 25 objects. The heap checks these in batches, which take a few calls each.
# One more call for each parameter would exceed the first limit.
MAX_CALLS_PER_LAYER = 3
MAX_CALLS_PER_LAYER_IN_PYTHON = 9


@pytest.fixture(autouse=True)
def _one_thread():
    """On a busy machine, the threads of an operator would mostly wait for each other."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.mark.slow
@pytest.mark.usefixtures("either_implementation")
@pytest.mark.parametrize("script", SCRIPTS)
def test_calls_of_a_quiet_commit_point_hardly_grow_with_the_model(script):
    small, large = (QuietRank(script, layers).count_calls() for layers in (SMALL_LAYERS, LARGE_LAYERS))
    assert small <= MAX_CALLS
    limit = MAX_CALLS_PER_LAYER_IN_PYTHON if native.fast_checks is None else MAX_CALLS_PER_LAYER
    assert (large - small) / (LARGE_LAYERS - SMALL_LAYERS) <= limit


@pytest.mark.slow
@pytest.mark.usefixtures("extension")
@pytest.mark.parametrize("script", SCRIPTS)
def test_quiet_commit_point_leaves_few_objects_for_the_collector(script):
    """The survivors of young collections bring on the full ones, which take a large part of a second."""
    quiet = QuietRank(script, LARGE_LAYERS)
    gc.collect()
    quiet.capture(quiet.heap)
    quiet.rank.update()
    young = set(map(id, gc.get_objects(0) + gc.get_objects(1)))
    # Watching a gradient gives it an empty `__dict__`, which ends with the gradient. Python 3.14 tracks that too.
    gradients = [parameter.grad for parameter in quiet.rank.script.model.parameters()]
    young -= {id(vars(gradient)) for gradient in gradients if gradient is not None}
    assert len(young) < LARGE_LAYERS / 2


@pytest.mark.slow
@pytest.mark.parametrize("script", SCRIPTS)
def test_each_change_after_quiet_steps_is_captured(script):
    for source in CHANGES[script]:
        quiet = QuietRank(script, 8)
        quiet.change(source, 6)
        quiet.assert_capture_is_fresh()


@pytest.mark.slow
@pytest.mark.usefixtures("either_implementation")
@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 20))]
)
def test_incremental_capture_equals_a_fresh_one_after_random_changes(script, seed):
    check_random_changes(script, seed)


@pytest.mark.parametrize(
    ("use", "name"),
    [
        (random.random, "random"),
        (random.gauss, "random"),
        (np.random.rand, "numpy"),
        (np.random.randn, "numpy"),
        (lambda: torch.rand(1), "torch"),
    ],
)
def test_use_of_a_quiet_generator_is_noticed(use, name):
    generators = GlobalGenerators()
    for _ in range(2):  # a normal distribution's second value is only taken from a field
        assert not generators.used_since(generators.capture())
        before = generators.capture()
        use()
        assert list(generators.used_since(before)) == [name]


@pytest.mark.usefixtures("either_implementation")
def test_repeated_sample_follows_a_storage_that_moves():
    tensor = torch.zeros(2, dtype=torch.uint8)
    selection = readings.Selection([tensor.untyped_storage()], sampled=True, is_reused=True)
    assert [readings.Reading(selection).values for _ in range(3)] == [[b"\0\0"]] * 3
    tensor.share_memory_().fill_(7)
    assert readings.Reading(selection).values == [b"\7\7"]


@pytest.mark.usefixtures("either_implementation")
def test_handler_of_a_quiet_logger_is_found(tmp_path, monkeypatch):
    files, logger = object.__new__(LogFiles), logging.getLogger("quiet")
    before = files._attached()
    assert files._attached() == before
    handler = logging.FileHandler(tmp_path / "log", delay=True)
    monkeypatch.setattr(logger, "handlers", [handler])
    assert ("quiet", 0, handler) in files._attached()
    logger.removeHandler(handler)
    assert files._attached() == before
