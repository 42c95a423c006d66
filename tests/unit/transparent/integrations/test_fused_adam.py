"""Mirrors replay fused Adam wherever that is exact. The optimizers here are stand-ins."""

import functools
import types

import pytest
import torch

from keepstep.transparent.integrations.fused_adam import DEEPSPEED_ADAPTER
from tests.support.fused_adam import ApexAdam, EngineAdam, install_rules
from tests.support.mirrored_rank import Rank
from tests.support.mirrors import mirror_nodes

pytestmark = pytest.mark.slow


class Subclass(ApexAdam):
    pass


class DeepSpeedAdam(torch.optim.SGD):
    """Only triggers the rule. `tests/stacks` has the real class."""

    multi_tensor_adam = len  # a native function


def with_unknown_attribute(parameters):
    optimizer = ApexAdam(parameters)
    optimizer.norms = []
    return optimizer


def with_appended_parameter(parameters):
    *first, last = parameters
    optimizer = ApexAdam(first)
    optimizer.param_groups[0]["params"].append(last)
    return optimizer


def train(factory, steps):
    install_rules()
    DEEPSPEED_ADAPTER.install(types.SimpleNamespace(FusedAdam=DeepSpeedAdam), None)
    with (
        mirror_nodes("a") as nodes,
        Rank(nodes, lambda model: [factory(model.parameters())], resumes_script=True).start() as rank,
    ):
        return rank.train_and_resume(steps)


@pytest.mark.parametrize(
    "factory", [ApexAdam, EngineAdam, functools.partial(EngineAdam, dtype=torch.bfloat16), Subclass]
)
def test_updates_are_replayed(factory):
    rank = train(factory, 8)
    assert not rank.reports[-1].reason
    assert rank.most_replayed > 0


def test_traffic_is_the_gradients_and_a_sixth_of_the_state():
    rank = train(ApexAdam, 7)
    assert rank.reports[-1].step_bytes < 1.6 * rank.shard().gradient_bytes()


@pytest.mark.parametrize(
    ("factory", "reason"),
    [
        (functools.partial(ApexAdam, capturable=True), "capturable"),
        (functools.partial(EngineAdam, capturable=True), "capturable"),
        (functools.partial(EngineAdam, dtype=torch.float16), "scales of exp_avg"),
        (functools.partial(EngineAdam, use_decoupled_grad=True), "decoupled_grad"),
        (with_unknown_attribute, "attribute norms"),
        (with_appended_parameter, "appended"),
        (DeepSpeedAdam, "in its last parameter"),
        (lambda parameters: DeepSpeedAdam([next(parameters)]), "native state"),
    ],
)
def test_other_set_ups_get_full_copies(factory, reason):
    rank = train(factory, 2)
    assert reason in rank.reports[-1].reason
    assert rank.most_replayed == 0
