"""Transparent mode recovers CUDA tensors exactly, and a capture waits for the device a fixed number of times."""

from __future__ import annotations

import weakref

import torch

from keepstep.transparent.census import objects
from keepstep.transparent.tensors.serving import retention
from keepstep.transparent.tensors.storages import slots
from tests.cuda.lane import Lane
from tests.cuda.stub import control
from tests.support import quiet_ranks
from tests.support import tensor_scripts as scripts
from tests.support.mirrored_tensors import mirrored_job
from tests.support.tensor_ranks import LARGE, Job, Script, assert_recovers, stop_ranks
from tests.unit.transparent.tensors.storages.test_layout import check_samples
from tests.unit.worker.tensors.test_guard import check_random_changes

WIDTH = 64


def recover_every_script() -> None:
    assert_recovers(scripts.StepsTogether, WIDTH, "cuda")
    retention.ALWAYS_COPIED_BYTES = slots.SPARE_INLINE_BYTES = 0  # treat a small model like a large one
    for script in scripts.EXACT:
        print(script.__name__)
        assert_recovers(script, WIDTH, "cuda")
        stop_ranks()


def test_scripts_recover(lane: Lane) -> None:
    lane.spawn(recover_every_script)


def rebuild_from_mirrors() -> None:
    retention.ALWAYS_COPIED_BYTES = slots.SPARE_INLINE_BYTES = slots.INLINE_BYTES = 0  # forces attachments
    for script in (scripts.KeepsAverage, scripts.Decays, scripts.StepsTogether):
        with mirrored_job(script, WIDTH, "cuda") as job:
            job.train(5)
            job.assert_continues(job.replace())
        stop_ranks()
    with mirrored_job(scripts.KeepsAverage, WIDTH, "cuda") as job:
        job.train(4)
        successor, inexact = job.replace_from_stash()
        assert inexact is None
        job.assert_continues(successor)


def test_scripts_are_rebuilt_from_mirrors(lane: Lane) -> None:
    lane.spawn(rebuild_from_mirrors)


def offload() -> None:
    job = Job(Script, LARGE, "cuda")
    job.train(3)
    script = job.survivor.script
    storage = weakref.ref(script.model[0].weight.untyped_storage())
    script.model.cpu()
    torch.cuda.empty_cache()
    assert storage() is None
    script.model.cuda()
    job.assert_continues(job.replace())


def test_offloaded_model_frees_its_memory_and_is_still_served(lane: Lane) -> None:
    lane.spawn(offload)


class ManyBuffers(scripts.HoldsBatches):
    def build(self):
        self.held |= {f"buffer{index}": torch.zeros(16, device=self.device) for index in range(50)}
        return super().build()


def count_waits() -> None:
    job = Job(ManyBuffers, LARGE, "cuda")
    job.train(5)
    rank = job.survivor
    rank.segment()
    with control.count() as capture:
        rank.capture()
    with control.count() as update:
        rank.update()
    assert (capture.host_copies, capture.synchronizations) == (2, 2), capture
    assert (update.host_copies, update.synchronizations) == (0, 0), update


def test_capture_batches_its_copies(stub: Lane) -> None:
    stub.spawn(count_waits)


def train_quietly() -> None:
    for seed in range(2):
        quiet_ranks.check_random_changes(quiet_ranks.Layers, seed, "cuda", rounds=4)


def test_incremental_capture_equals_a_fresh_one(lane: Lane) -> None:
    lane.spawn(train_quietly)


def guard_and_sample() -> None:
    assert len(check_random_changes(seed=0, device="cuda", rounds=100)) > 20
    check_samples(["cpu", "cuda"])


def test_bulk_checks_agree_with_single_ones(lane: Lane) -> None:
    lane.spawn(guard_and_sample)


def probe_subclass() -> None:
    class Tagged(torch.Tensor):
        pass

    tensor = torch.zeros(4, device="cuda").as_subclass(Tagged)
    _, probe = objects.classify(Tagged)
    before = probe(tensor)
    assert probe(tensor) == before != probe(tensor.add_(1))


def test_census_sees_a_write_to_a_tensor_subclass(lane: Lane) -> None:
    lane.spawn(probe_subclass)
