"""The pages, replica sets and problems that a capture produces."""

from __future__ import annotations

import weakref

import pytest
import torch

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors import Alone
from keepstep.transparent.tensors.storages import pages, slots
from tests.support import tensor_scripts as scripts
from tests.support.tensor_ranks import LARGE, Job, Script

pytestmark = pytest.mark.slow


def test_unchanged_pages_are_the_same_objects():
    class WritesOneRow(Script):
        def before(self, step):
            self.held.setdefault("buffer", torch.zeros(8, pages.PAGE_BYTES // 4))[0] = step
            super().before(step)

    job = Job(WritesOneRow)
    job.train(3)
    earlier = job.lost.snapshot.pages
    job.train(4)
    new = [page for page in job.lost.snapshot.pages if not any(page is old for old in earlier)]
    assert [len(page) for page in new[1:]] == [pages.PAGE_BYTES]


def test_captured_storages_are_not_kept_alive():
    job = Job(scripts.HoldsBatches)
    job.train(3)
    held = job.lost.script.held
    storages = [weakref.ref(held.pop(name).untyped_storage()) for name in ("batch", "table")]
    assert [storage() for storage in storages] == [None, None]


def test_average_that_a_replica_shares_leaves_the_snapshot():
    job = Job(scripts.KeepsAverage, LARGE)
    job.train(3)
    assert sum(map(len, job.lost.snapshot.pages)) > 4 << 20
    job.train(6)
    assert sum(map(len, job.lost.snapshot.pages)) < 1 << 20
    job.assert_continues(job.replace())


def test_large_changing_tensor_that_differs_by_rank_is_a_problem(monkeypatch):
    class KeepsQueue(Script):
        def before(self, step):
            self.held.setdefault("queue", torch.zeros(1 << 19)).add_(self.rank + 1)
            super().before(step)

    monkeypatch.setattr(slots, "INLINE_BYTES", 1 << 20)
    job = Job(KeepsQueue)
    job.train(5)
    [problem] = job.lost.snapshot.problems
    assert "float32 tensor of shape (524288,)" in problem.path


class DivergesAt(Script):
    start = 0

    def before(self, step):
        self.backward(step + self.rank * (step >= self.start))


def test_replicas_have_one_shard():
    job = Job(Script)
    job.train(3)
    assert job.survivor.tensors.peers.shard() == job.lost.tensors.peers.shard() != ""


def test_ranks_with_different_gradients_have_no_replica():
    job = Job(DivergesAt)
    job.train(3)
    assert job.survivor.tensors.peers.shard() != job.lost.tensors.peers.shard()
    assert [type(problem) for problem in job.lost.snapshot.problems] == [Alone]


def test_later_divergence_is_never_copied_and_becomes_a_problem(monkeypatch):
    monkeypatch.setattr(DivergesAt, "start", 2)
    job = Job(DivergesAt)
    job.train(5)
    assert "differ from those of rank 0" in str(job.lost.snapshot.problems[0])
    with pytest.raises(RestoreError, match="no replica"):
        job.replace()


def test_replacement_learns_its_shard_from_the_survivors():
    job = Job(DivergesAt)
    job.train(2)
    replacement, store = job.warm_up(), type(job.survivor.session.store)()
    job.survivor.tensors.peers.publish(store)
    replacement.tensors.peers.adopt(store)
    assert replacement.tensors.peers.shard() == job.lost.tensors.peers.shard()


def test_state_that_is_not_dense_is_a_problem():
    class SparseState(Script):
        def before(self, step):
            super().before(step)
            self.optimizers[0].state["extra"] = torch.eye(2).to_sparse()

    job = Job(SparseState)
    job.train(1)
    assert "sparse_coo" in str(job.lost.snapshot.problems[0])


@pytest.mark.parametrize("damage", [lambda found: found[:-1], lambda found: (b"{", *found[1:]), lambda _: ()])
def test_malformed_pages_are_rejected(damage):
    job = Job(scripts.HoldsBatches)
    job.train(1)
    with pytest.raises(RestoreError, match="malformed"):
        pages.decode(damage(job.lost.snapshot.pages))


def test_large_storage_that_the_script_drops_is_freed_after_one_step(monkeypatch):
    monkeypatch.setattr(slots, "INLINE_BYTES", 0)
    job = Job(Script)
    job.train(1)
    job.lost.script.held["best"] = torch.ones(1 << 19)
    job.train(6)
    storage = weakref.ref(job.lost.script.held.pop("best").untyped_storage())
    job.train(7)
    assert storage() is None


def test_compiled_forward_is_not_affected_by_watched_gradients():
    class ClearsLate(Script):
        def build(self):
            self.forward = torch.compile(self.model, backend="aot_eager", fullgraph=True)
            return super().build()

        def before(self, step):
            loss = self.forward(torch.ones(step + 1, self.width)).sum()  # compiled again for the second shape
            self.model.zero_grad()
            loss.backward()

        def after(self, step):
            pass

    job = Job(ClearsLate, LARGE)
    job.train(3)
    assert pages.decode(job.lost.snapshot.pages).facts["needed"] == []


def test_parameters_and_gradients_can_still_be_swapped(monkeypatch):
    monkeypatch.setattr(torch.__future__, "_swap_module_params_on_conversion", True)  # as for DTensors
    job = Job(Script, LARGE)
    job.train(2)
    assert job.lost.script.model.double()[0].weight.grad.dtype is torch.float64


def test_rank_needs_a_mirror_while_its_replicas_are_unknown():
    job = Job(Script)
    job.lost.session.world_size = job.survivor.session.world_size = 3
    job.train(3)
    [problem] = job.lost.snapshot.problems
    assert isinstance(problem, Alone)
    assert "replicas are unknown" in problem.reason
