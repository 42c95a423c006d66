"""Gradients that outlive a step are restored for a retry, and allocated for a transfer."""

import pytest
import torch
from torch.distributed.tensor import Partial, Replicate, Shard

from keepstep.errors import ProtectionError
from keepstep.model_aware.state.gradients import GradientSnapshot, fit_gradients, gradients_of
from keepstep.model_aware.state.modules import load_module, module_state
from keepstep.worker.tensors.serialization import from_bytes, to_bytes
from tests.unit.worker.mirror.test_dtensors import last_of_four_ranks, placed


def parameter_with(gradient):
    parameter = torch.nn.Parameter(torch.zeros(2))
    parameter.grad = gradient
    return parameter


def snapshot_of_second_step(parameter):
    snapshot = GradientSnapshot()
    snapshot.save_snapshot([parameter])
    snapshot.detect_reuse([parameter])
    snapshot.save_snapshot([parameter])
    return snapshot


def test_accumulated_gradient_is_restored_in_place():
    gradient = torch.ones(2)
    parameter = parameter_with(gradient)
    snapshot = snapshot_of_second_step(parameter)
    gradient += 5
    snapshot.rollback([parameter])
    assert parameter.grad is gradient
    assert gradient.tolist() == [1, 1]


def test_dropped_gradient_is_restored_for_every_retry():
    parameter = parameter_with(torch.ones(2))
    snapshot = snapshot_of_second_step(parameter)
    for _ in range(2):
        parameter.grad += 5
        parameter.grad = None
        snapshot.rollback([parameter])
        assert parameter.grad.tolist() == [1, 1]


def test_sparse_gradient_that_became_dense_is_sparse_again():
    parameter = parameter_with(torch.ones(2).to_sparse())
    snapshot = snapshot_of_second_step(parameter)
    parameter.grad = torch.zeros(2)
    snapshot.rollback([parameter])
    assert parameter.grad.is_sparse
    assert parameter.grad.to_dense().tolist() == [1, 1]


@pytest.mark.parametrize("later", [None, torch.ones(2)])
def test_gradient_that_the_step_discards_is_not_kept(later):
    parameter = parameter_with(torch.ones(2))
    snapshot = GradientSnapshot()
    snapshot.save_snapshot([parameter])
    parameter.grad = later
    snapshot.detect_reuse([parameter])
    assert not snapshot.reused
    snapshot.rollback([parameter])
    assert parameter.grad is None


def test_only_the_step_that_captures_backward_cannot_be_retried():
    parameter = parameter_with(None)
    snapshot = snapshot_of_second_step(parameter)
    snapshot.note_captured_backward()
    snapshot.rollback([parameter])  # the graph has no gradient yet
    parameter.grad = gradient = torch.ones(2)
    with pytest.raises(ProtectionError, match="CUDA graph"):
        snapshot.rollback([parameter])
    snapshot.save_snapshot([parameter])
    snapshot.rollback([parameter])
    assert parameter.grad is gradient


def test_replacement_gets_exactly_the_dense_gradients_of_its_source():
    parameters = {
        "missing": parameter_with(None),
        "sparse": parameter_with(torch.ones(2).to_sparse()),
        "surplus": parameter_with(torch.ones(2)),
    }
    assert gradients_of(parameters).keys() == {"surplus/grad"}
    wanted = {"missing/grad", "sparse/grad"}
    assert fit_gradients(parameters, wanted, {}).keys() == wanted


@pytest.mark.slow
@pytest.mark.parametrize("placement", [Shard(0), Replicate(), Partial()], ids=repr)
def test_per_rank_module_keeps_the_placements_of_its_gradients(placement):
    with last_of_four_ranks() as (_, model):
        source, target = model(), model()
        source[1].grad = placed(source[1], placement)
        load_module(target, from_bytes(to_bytes(module_state(source))))
        assert target[1].grad.placements == (placement,)
        assert torch.equal(target[1].grad.to_local(), source[1].grad.to_local())
