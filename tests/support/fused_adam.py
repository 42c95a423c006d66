"""Stand-ins for fused Adam kernels, which need a GPU, and for the optimizers of Apex and Transformer Engine.

The classes have those libraries' attributes, and count steps as they do.
"""

import types
from unittest import mock

import torch


@torch.no_grad()
def kernel(chunk_size, flag, tensors, lr, beta1, beta2, eps, step, mode, bias_correction, decay):
    """AdamW with the arguments of `multi_tensor_adam`."""
    for gradient, parameter, mean, square, *master in zip(*tensors, strict=True):
        weight = master[0] if master else parameter
        mean.copy_(beta1 * mean + (1 - beta1) * gradient)
        square.copy_(beta2 * square + (1 - beta2) * gradient * gradient)
        direction = mean / (1 - beta1**step) / ((square / (1 - beta2**step)).sqrt() + eps)
        weight.sub_(lr * (direction + decay * weight))
        parameter.copy_(weight)


def deepspeed_adam(parameters):
    """Return DeepSpeed's real `FusedAdam`, with the stand-in as its kernel."""
    from deepspeed.ops.adam import fused_adam

    kernels = types.SimpleNamespace(multi_tensor_adam=kernel)
    with mock.patch.object(fused_adam.FusedAdamBuilder, "load", return_value=kernels):
        return fused_adam.FusedAdam(parameters)


class _CountsInGroups(torch.optim.Optimizer):
    def __init__(self, parameters, *, capturable=False):
        super().__init__(parameters, {"lr": 0.01})
        self.capturable = capturable
        self._dummy_overflow_buf = self.param_groups[0]["params"][0].new_zeros(1, dtype=torch.int)
        self.multi_tensor_adam = self.multi_tensor_adam_capturable = kernel

    def step(self):
        for number, group in enumerate(self.param_groups):
            group["step"] = group.get("step", 0) + 1
            rows = [(p.grad, p, *self.state[p].values()) for p in self.prepare(number) if p.grad is not None]
            settings = (group["lr"], 0.9, 0.99, 1e-4, group["step"], 1, 1, 0.1)
            self.multi_tensor_adam(1, self._dummy_overflow_buf, list(zip(*rows, strict=True)), *settings)


class ApexAdam(_CountsInGroups):
    def __init__(self, parameters, **options):
        super().__init__(parameters, **options)
        self.param_groups_master = [{"params": [None] * len(group["params"])} for group in self.param_groups]

    def prepare(self, number):
        parameters = self.param_groups[number]["params"][: len(self.param_groups_master[number]["params"])]
        for parameter in parameters:
            if parameter.grad is not None and not self.state[parameter]:
                self.state[parameter] = {
                    key: torch.zeros_like(parameter) for key in ("exp_avg", "exp_avg_sq")
                }
        return parameters


class EngineAdam(_CountsInGroups):
    """Creates state also for parameters without a gradient, and looks up scales by parameter."""

    def __init__(self, parameters, *, dtype=torch.float32, use_decoupled_grad=False, **options):
        super().__init__(parameters, **options)
        self.use_decoupled_grad = use_decoupled_grad
        self.exp_avg_dtype = self.exp_avg_sq_dtype = dtype
        self.name_to_dtype_map = {"exp_avg": dtype, "exp_avg_sq": dtype}
        self.dtype_to_range_map = {torch.float16: torch.ones(1)}
        self._scales = {}

    def prepare(self, number):
        for parameter in self.param_groups[number]["params"]:
            for key, dtype in self.name_to_dtype_map.items():
                if key not in self.state[parameter]:
                    self.state[parameter][key] = torch.zeros_like(parameter, dtype=dtype)
                    self._scales.setdefault(parameter, {})[key] = torch.ones(1)
                self._scales[parameter][key]
        return self.param_groups[number]["params"]


def install_rules():
    """Do for the stand-ins what importing the libraries does in a job."""
    from keepstep.transparent.integrations import fused_adam

    fused_adam.INTEGRATIONS[0].adapters[0].install(types.SimpleNamespace(FusedAdam=ApexAdam), None)
    fused_adam.TRANSFORMER_ENGINE_ADAPTER.install(types.SimpleNamespace(FusedAdam=EngineAdam), None)
