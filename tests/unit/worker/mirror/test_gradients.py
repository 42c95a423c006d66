"""The gradient log sends early, notices every later change, and plans again when the gradients are others."""

import gc
import weakref

import pytest
import torch
from torch import nn

from keepstep.worker.mirror.gradients import MAX_MISSES
from tests.support.sent_gradients import SentGradients, check_random_changes, check_zeros


@pytest.fixture
def sent():
    return SentGradients([torch.zeros(30, 4), torch.zeros(3, 3), torch.zeros(11)])


@pytest.mark.parametrize("seed", range(8))
def test_only_changed_groups_are_sent_again(seed):
    check_random_changes(seed, "cpu", 3001)


def test_zeros_hide_no_change():
    check_zeros("cpu")


def with_other_dtype(parameter):
    parameter.grad.data = parameter.grad.view(torch.int32)


CHANGES = {
    "removed": lambda parameter: setattr(parameter, "grad", None),
    "sparse": lambda parameter: setattr(parameter, "grad", parameter.grad.to_sparse()),
    "replaced": lambda parameter: setattr(parameter, "grad", parameter.grad + 1),
    "transposed": lambda parameter: parameter.grad.t_(),
    "negative bit": lambda parameter: setattr(parameter, "grad", torch._neg_view(parameter.grad)),
    "shortened": lambda parameter: setattr(parameter.grad, "data", parameter.grad[:2]),
    "other dtype": with_other_dtype,
}


@pytest.mark.parametrize("change", CHANGES)
def test_gradient_with_other_properties_is_sent_again(sent, change):
    assert sent.step() == set()
    assert sent.step(lambda _: CHANGES[change](sent.parameters[1])) == sent.groups_at(1, 0)
    assert sent.step() == set()


def test_group_that_keeps_missing_waits_for_the_barrier(sent):
    for _ in range(MAX_MISSES):
        assert sent.step(lambda gradients: gradients[0][0, 0].add_(1)) == {0}
    assert sent.step() == {0}


def test_hooks_follow_a_parameter_that_is_frozen_for_a_while(sent):
    sent.log.remove_hooks()
    sent.parameters[0].requires_grad_(False)
    sent.step()
    assert not sent.parameters[0]._post_accumulate_grad_hooks
    sent.parameters[0].requires_grad_(True)
    assert sent.step() == set()


def test_hooks_follow_a_replaced_parameter(sent):
    old = sent.parameters[0]
    sent.parameters[0] = sent.shard.tensors["optimizer[0][0]"] = nn.Parameter(torch.zeros(30, 4))
    assert sent.step() == set()
    assert not old._post_accumulate_grad_hooks


def test_log_keeps_no_gradient_alive(sent):
    sent.step()
    storages = [weakref.ref(parameter.grad.untyped_storage()) for parameter in sent.parameters]
    for parameter in sent.parameters:
        parameter.grad = None
    gc.collect()
    assert not any(storage() for storage in storages)


def test_tensors_are_cut_where_a_gpu_can_use_vector_loads():
    groups = SentGradients([torch.zeros(1001), torch.zeros(999, dtype=torch.bfloat16)]).layout.groups
    starts = [
        (piece.start * (4 if piece.name.endswith("[0]") else 2)) for pieces in groups for piece in pieces
    ]
    assert len(groups) == 6
    assert not any(start % 16 for start in starts)
