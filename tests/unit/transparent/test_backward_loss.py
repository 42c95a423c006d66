"""The loss that is charted for an unmodified script."""

import weakref
from collections import OrderedDict

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from keepstep.patching.patches import Patches
from keepstep.transparent import backward_loss
from keepstep.worker.tensors.wrappers import track_ddp_wrappers


@pytest.fixture(autouse=True)
def installed(monkeypatch):
    monkeypatch.setattr(backward_loss, "torch_patches", patches := Patches())
    monkeypatch.setattr(backward_loss, "recorder", backward_loss.BackwardLoss())
    backward_loss.recorder.is_recording = True
    backward_loss.install()
    yield
    patches.remove()


@pytest.fixture
def weight():
    return torch.ones(3, requires_grad=True)


def step_loss():
    backward_loss.recorder.end_step(waits_for_gpu=True)
    return backward_loss.recorder.read()


@pytest.mark.filterwarnings("error")
def test_scalars_of_a_step_are_summed_as_they_were_passed(weight):
    (loss := weight.sum()).backward()
    loss.detach().zero_()
    torch.autograd.backward([weight[:1].bfloat16(), weight.mean()])
    assert (step_loss(), step_loss()) == (5.0, None)


@pytest.mark.slow
def test_other_uses_of_autograd_do_not_count(weight):
    torch.autograd.grad(weight.sum(), weight)
    (2 * weight).backward(torch.ones(3))
    torch.ones((), device="meta", requires_grad=True).backward()
    checkpoint(torch.sum, weight, use_reentrant=True).backward()
    assert step_loss() == 3.0


def test_graph_is_neither_kept_nor_extended(weight):
    loss = weight.square().sum()
    reference, position = weakref.ref(loss), torch._C._autograd._get_sequence_nr()
    loss.backward(retain_graph=True)
    del loss
    assert reference() is None and torch._C._autograd._get_sequence_nr() == position


@pytest.mark.slow
@pytest.mark.parametrize("compiled_autograd", [False, True])
def test_compiled_step_has_the_same_graphs(weight, compiled_autograd, monkeypatch):
    monkeypatch.setattr(torch.nn.modules.module, "_global_module_registration_hooks", OrderedDict())
    track_ddp_wrappers()

    def graphs_of_three_steps():
        graphs = []
        torch._dynamo.reset()
        weight.grad = None
        with torch._dynamo.config.patch(compiled_autograd=compiled_autograd):
            step = torch.compile(
                lambda: weight.square().sum().backward(),
                backend=lambda graph, _: graphs.append(len(graph.graph.nodes)) or graph,
            )
            for _ in range(3):
                step()
        return graphs

    recorded = graphs_of_three_steps()
    assert step_loss() == 9.0
    backward_loss.torch_patches.remove()
    assert recorded == graphs_of_three_steps()
