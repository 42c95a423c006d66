"""Which gradients `--on-nan retry` rejects."""

from types import SimpleNamespace

import pytest
import torch

from keepstep.core.worker.settings import WorkerSettings
from keepstep.transparent.step_retry import StepRetry, check_gradients


def optimizer_with(gradient, attribute="grad", **attributes):
    parameter = torch.zeros(gradient.shape, dtype=gradient.dtype, device=gradient.device)
    setattr(parameter, attribute, gradient)
    return SimpleNamespace(param_groups=[{"params": [torch.zeros(1)]}, {"params": [parameter]}], **attributes)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.complex64])
@pytest.mark.parametrize("value", [None, torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("is_sparse", [False, True])
def test_only_values_that_are_not_finite_are_found(dtype, value, is_sparse):
    gradient = torch.full((1000,), torch.finfo(dtype).max, dtype=dtype)
    gradient[501] = value or 0
    optimizer = optimizer_with(gradient.to_sparse() if is_sparse else gradient)
    assert check_gradients(optimizer, 0).found_nan == (value is not None)


def test_empty_shard_is_finite():
    assert not check_gradients(optimizer_with(torch.zeros(0, 4)), 0).found_nan


def test_decoupled_gradient_is_checked():
    assert check_gradients(optimizer_with(torch.tensor([torch.nan]), "decoupled_grad"), 0).found_nan


@pytest.mark.parametrize("overflows", [0.0, 1.0])
def test_nan_counts_unless_the_scaler_has_seen_it(overflows):
    optimizer = optimizer_with(torch.tensor([torch.nan]), found_inf=torch.tensor(overflows))
    assert check_gradients(optimizer, 0).found_nan == (not overflows)


def test_default_reads_no_gradient():
    session = SimpleNamespace(link=SimpleNamespace(welcome=WorkerSettings()), subscribe=lambda *_: None)
    retry = StepRetry(session, None, None)
    retry.start(object())
    assert not retry.has_nan()
