"""Scripts for `tensor_ranks` that use their tensors between updates, and that must all recover exactly."""

from __future__ import annotations

from collections import deque

import torch

from tests.support.tensor_ranks import Script


class Decays(Script):
    def after(self, step):
        super().after(step)
        for parameter in self.model.parameters():
            parameter.data.mul_(0.9)


class NudgesOneElement(Script):
    """Neither the version counter nor the sample shows this write, and it is not intercepted."""

    def after(self, step):
        super().after(step)
        element = self.model[0].weight.data[0, 1]
        torch.Tensor.add_(element, 0.5)


class SwapsOnce(Script):
    """Has swapped in other weights, for the first time, when it reaches its next collective."""

    def after(self, step):
        super().after(step)
        if step == 2:
            self.backup = [parameter.detach().clone() for parameter in self.model.parameters()]
            for parameter in self.model.parameters():
                parameter.data.add_(1.0)


class ResetsOnce(Script):
    """Shrinks its weights and clears its momentum, for the first time, before its next collective."""

    def after(self, step):
        super().after(step)
        if step == 2:
            for parameter, state in self.optimizers[0].state.items():
                parameter.data.mul_(0.5).add_(state["exp_avg"])
                state["exp_avg"].zero_()


class LoadsOnce(Script):
    def after(self, step):
        super().after(step)
        if step == 2:
            self.model.load_state_dict({name: 0.5 * one for name, one in self.model.state_dict().items()})


class KeepsAverage(Script):
    def build(self):
        self.held = {f"average{at}": one.detach().clone() for at, one in enumerate(self.model.parameters())}
        return super().build()

    def after(self, step):
        super().after(step)
        for at, parameter in enumerate(self.model.parameters()):
            self.held[f"average{at}"].data.lerp_(parameter.detach(), 0.1)


class HoldsBatches(Script):
    def build(self):
        self.held["table"] = torch.full((1 << 19,), float(self.rank), device=self.device)
        self.held["count"] = torch.zeros(1, device=self.device)
        return super().build()

    def before(self, step):
        self.held["batch"] = torch.full((100_000,), step + self.rank / 2, device=self.device)
        super().before(step)

    def after(self, step):
        super().after(step)
        self.held["count"] += self.held["batch"][0] + self.held["table"][0]


class ReadsGradients(Script):
    def after(self, step):
        if step >= 2:
            self.held["norm"] = torch.nn.utils.get_total_norm([one.grad for one in self.model.parameters()])
        super().after(step)


class NeverClearsGradients(Script):
    def after(self, step):
        pass


class ZeroesGradients(Script):
    def after(self, step):
        self.optimizers[0].zero_grad(set_to_none=False)


class FlatGradients(Script):
    def build(self):
        parameters = list(self.model.parameters())
        flat = self.held["flat"] = torch.zeros(sum(one.numel() for one in parameters), device=self.device)
        for parameter, part in zip(parameters, flat.split([one.numel() for one in parameters]), strict=True):
            parameter.grad = part.view_as(parameter)
        return super().build()

    def after(self, step):
        self.held["flat"].mul_(0.5)


class StepsTogether(Script):
    """One backward pass feeds two optimizers, and the second one's gradients are clipped in between."""

    def build(self):
        first, second = self.model
        return [
            torch.optim.SGD(second.parameters(), 0.01, momentum=0.9),
            torch.optim.Adam(first.parameters()),
        ]

    def before(self, step):
        if step % 2:
            torch.nn.utils.clip_grad_norm_(self.model[0].parameters(), 0.01)
        else:
            self.backward(step)

    def after(self, step):
        if step % 2:
            self.model.zero_grad()


class StepsTogetherUntouched(StepsTogether):
    def before(self, step):
        if step % 2 == 0:
            self.backward(step)


class Momentum:
    def __init__(self, like):
        self.value, self.steps = torch.zeros_like(like), 0


class Unusual(torch.optim.Optimizer):
    """Replaces its tensors, and keeps its state in objects, groups, attributes and an inner optimizer."""

    def __init__(self, parameters, rank):
        super().__init__(parameters, {"scale": 1.0})
        self.inner = torch.optim.RMSprop(self.param_groups[0]["params"], lr=1e-5)
        self.rank, self.history, self.slow = rank, deque(maxlen=2), {}
        self.generator = torch.Generator().manual_seed(1)

    @torch.no_grad()
    def step(self):
        self.inner.step()
        group = self.param_groups[0]
        group["scale"] *= 0.5
        self.history.append(torch.rand((), generator=self.generator).item())
        for parameter in group["params"]:
            momentum = self.state[parameter].setdefault("momentum", Momentum(parameter))
            momentum.value = 0.9 * momentum.value + parameter.grad * self.history[-1]
            momentum.steps += 1
            self.slow[id(parameter)] = self.slow.get(id(parameter), 0) * 0.5 + parameter
            step = momentum.value / momentum.steps + self.slow[id(parameter)]
            parameter.data = parameter.data - 1e-6 * group["scale"] * step

    def state_dict(self):
        return self.inner.state_dict()


class UsesUnusualOptimizer(Script):
    def build(self):
        return [Unusual(self.model.parameters(), self.rank)]

    def after(self, step):
        assert self.optimizers[0].rank == self.rank
        super().after(step)


EXACT = [
    Script,
    Decays,
    NudgesOneElement,
    SwapsOnce,
    ResetsOnce,
    LoadsOnce,
    KeepsAverage,
    HoldsBatches,
    ReadsGradients,
    NeverClearsGradients,
    ZeroesGradients,
    FlatGradients,
    StepsTogether,
    StepsTogetherUntouched,
    UsesUnusualOptimizer,
]
