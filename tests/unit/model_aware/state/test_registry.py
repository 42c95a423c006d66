"""Registered state is complete, has the same names in every process, and is restored exactly."""

from __future__ import annotations

import copy
import functools
import random

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from keepstep.errors import UsageError
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.tensors import fingerprint, serialization
from tests.support.work import lines_run


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
        self.norm = nn.BatchNorm2d(4)
        self.head = nn.Linear(4, 4, bias=False)
        self.tied = self.head

    def forward(self, x):
        return self.tied(self.head(self.norm(self.conv(x)).mean((2, 3))))


class Training:
    """A model, two optimizers, schedulers and counters, all protected."""

    def __init__(self, seed=0, make=torch.optim.AdamW):
        torch.manual_seed(seed)
        self.net = Net()
        self.sgd = torch.optim.SGD(self.net.conv.parameters(), lr=0.1, momentum=0.9)
        self.adam = make([*self.net.norm.parameters(), *self.net.head.parameters()], lr=0.01)
        self.schedulers = [
            torch.optim.lr_scheduler.MultiStepLR(self.sgd, [2, 4]),
            torch.optim.lr_scheduler.SequentialLR(
                self.adam,
                [
                    torch.optim.lr_scheduler.LinearLR(self.adam, total_iters=3),
                    torch.optim.lr_scheduler.CosineAnnealingLR(self.adam, 7),
                ],
                [3],
            ),
        ]
        self.scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        self.counters = {"seen": 0, "names": ["a"]}
        self.mine = {"rank": 3}
        self.generator = torch.Generator().manual_seed(4)
        self.protected = Protected()
        self.protected.add(
            model=self.net,
            sgd=self.sgd,
            adam=self.adam,
            scheduler=self.schedulers,
            scaler=self.scaler,
            counters=self.counters,
            generator=self.generator,
        )
        self.protected.add_per_rank(mine=self.mine, dice=random.Random(seed))

    def step(self, index):
        x = torch.randn(2, 3, 5, 5, generator=torch.Generator().manual_seed(index))
        x = x + torch.rand((), generator=self.generator)
        self.sgd.zero_grad()
        self.adam.zero_grad()
        self.net(x).pow(2).sum().backward()
        self.sgd.step()
        self.adam.step()
        for scheduler in self.schedulers:
            scheduler.step()
        self.counters["seen"] += 2
        self.counters["names"].append(str(index))

    def everything(self):
        return (
            fingerprint.digests(self.protected.tensors()),
            serialization.to_bytes(self.protected.values()),
            serialization.to_bytes(self.protected.per_rank_values()),
        )


def transfer(source, target):
    """Copy the state as a transfer does: tensors in place, values serialized."""
    target.protected.ensure(source.protected.spec())
    own = target.protected.tensors()
    sent = source.protected.tensors()
    assert list(own) and set(own) == set(sent)
    for name, tensor in sent.items():
        own[name].copy_(tensor)
    target.protected.load_values(serialization.from_bytes(serialization.to_bytes(source.protected.values())))
    target.protected.load_per_rank_values(
        serialization.from_bytes(serialization.to_bytes(source.protected.per_rank_values()))
    )


@pytest.mark.slow
@pytest.mark.parametrize("warm_up_steps", [0, 2, 9])
@pytest.mark.filterwarnings("ignore:Detected call of")
def test_replacement_continues_bit_exactly_after_a_transfer(warm_up_steps):
    source, target = Training(), Training(seed=1)
    source.protected.check()
    for index in range(5):
        source.step(index)
    for index in range(warm_up_steps):
        target.step(index)
    transfer(source, target)
    assert target.everything() == source.everything()
    for index in range(5, 9):
        source.step(index)
        target.step(index)
    assert target.everything() == source.everything()


def test_saved_values_are_unaffected_by_later_steps():
    training = Training()
    training.step(0)
    kept = training.protected.values()
    before = serialization.to_bytes(kept)
    training.step(1)
    training.protected.load_values(kept)
    training.step(2)
    assert serialization.to_bytes(kept) == before


@pytest.mark.parametrize(
    "make",
    [
        torch.optim.Adam,
        functools.partial(torch.optim.Adam, amsgrad=True),
        torch.optim.AdamW,
        torch.optim.Adagrad,
        torch.optim.Adadelta,
        torch.optim.Adamax,
        torch.optim.NAdam,
        torch.optim.RAdam,
        torch.optim.RMSprop,
        torch.optim.Rprop,
        torch.optim.ASGD,
        torch.optim.Adafactor,
        functools.partial(torch.optim.SGD, momentum=0.9),
        functools.partial(torch.optim.Adam, lr=torch.tensor(0.01), fused=True),
        functools.partial(torch.optim.Adam, lr=torch.tensor(0.01), capturable=False, foreach=False),
    ],
    ids=lambda make: getattr(make, "__name__", None) or f"{make.func.__name__} {make.keywords}",
)
@pytest.mark.filterwarnings("ignore:Detected call of", "ignore:Non-lazily")
def test_state_of_every_torch_optimizer_is_transferred(make):
    def training(seed):
        torch.manual_seed(seed)
        net = nn.Linear(4, 4)
        optimizer = (
            make(net.parameters())
            if "lr" in getattr(make, "keywords", {})
            else make(net.parameters(), lr=0.01)
        )
        protected = Protected()
        protected.add(model=net, optimizer=optimizer)

        def step(index):
            optimizer.zero_grad()
            net(torch.ones(2, 4) * (index + 1)).pow(2).sum().backward()
            optimizer.step()

        return protected, step

    (source, source_step), (target, target_step) = training(0), training(1)
    for index in range(3):
        source_step(index)
    spec = source.spec()
    target.ensure(spec)
    assert target.spec() == spec
    for name, tensor in source.tensors().items():
        target.tensors()[name].copy_(tensor)
    target.load_values(serialization.from_bytes(serialization.to_bytes(source.values())))
    source_step(3)
    target_step(3)
    assert fingerprint.digests(target.tensors()) == fingerprint.digests(source.tensors())
    assert serialization.to_bytes(target.values()) == serialization.to_bytes(source.values())


def test_tensors_use_the_scripts_names_and_list_tied_weights_once():
    training = Training()
    training.step(0)
    names = list(training.protected.tensors())
    assert names[0] == "model.conv.weight"
    assert "adam/model.head.weight/exp_avg" in names and "sgd/model.conv.bias/momentum_buffer" in names
    assert "model.norm.running_mean" in names
    assert not any("tied" in name for name in names)


def test_superfluous_optimizer_state_is_dropped():
    training, fresh = Training(), Training()
    training.step(0)
    training.protected.ensure(fresh.protected.spec())
    assert not training.sgd.state and not training.adam.state


def test_custom_stateful_object_is_transferred():
    class Curriculum:
        def __init__(self):
            self.stage, self.means = 0, torch.zeros(2)

        def state_dict(self):
            return {"stage": self.stage, "means": self.means}

        def load_state_dict(self, state):
            self.stage, self.means = state["stage"], state["means"].clone()

    mine, theirs = Curriculum(), Curriculum()
    source, target = Protected(), Protected()
    source.add(curriculum=mine)
    target.add(curriculum=theirs)
    mine.stage, mine.means = 3, torch.tensor([1.0, 2.0])
    target.ensure(source.spec())
    for name, tensor in source.tensors().items():
        target.tensors()[name].copy_(tensor)
    target.load_values(serialization.from_bytes(serialization.to_bytes(source.values())))
    assert theirs.stage == 3 and theirs.means.tolist() == [1.0, 2.0]


def test_non_tensor_optimizer_state_is_transferred():
    class Counting(torch.optim.SGD):
        def step(self, closure=None):
            super().step(closure)
            for group in self.param_groups:
                for parameter in group["params"]:
                    self.state[parameter]["count"] = self.state[parameter].get("count", 0) + 1

    nets = [nn.Linear(2, 2) for _ in range(2)]
    optimizers = [Counting(net.parameters(), lr=0.1) for net in nets]
    source, target = Protected(), Protected()
    source.add(model=nets[0], optimizer=optimizers[0])
    target.add(model=nets[1], optimizer=optimizers[1])
    for _ in range(3):
        nets[0](torch.ones(2)).sum().backward()
        optimizers[0].step()
    target.load_values(source.values())
    assert optimizers[1].state[nets[1].weight]["count"] == 3
    source.load_values({**source.values(), "state": {}})
    assert "count" not in optimizers[0].state[nets[0].weight]


def test_shape_mismatch_with_the_replica_is_rejected():
    small, large = Protected(), Protected()
    small.add(model=nn.Linear(2, 2))
    large.add(model=nn.Linear(2, 3))
    with pytest.raises(UsageError, match=r"model\.weight is \(2, 2\)"):
        small.ensure(large.spec())


def test_channels_last_weights_can_be_viewed_as_flat_memory():
    training = Training()
    training.step(0)
    assert all(tensor.is_contiguous() for tensor in training.protected.tensors().values())


# ---- mutations ----------------------------------------------------------------------------------


BATCH_NORM = ["model.norm.running_mean", "model.norm.running_var", "model.norm.num_batches_tracked"]


def test_running_statistics_are_reported_without_a_version_change():
    training = Training()
    training.protected.watch_mutations()
    version = training.net.norm.running_mean._version
    training.net(torch.ones(2, 3, 5, 5)).sum().backward()
    assert training.net.norm.running_mean._version == version  # PyTorch's kernel does not increment it
    assert training.protected.mutated_before_barrier() == BATCH_NORM


def test_buffer_write_through_data_is_detected_in_the_first_steps():
    class HiddenWrite(nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("seen", torch.zeros(2))
            self.register_buffer("still", torch.zeros(2))

    module = HiddenWrite()
    protected = Protected()
    protected.add(model=module)
    protected.watch_mutations()
    assert protected.mutated_before_barrier() == []
    module.seen.data.add_(1)
    assert protected.mutated_before_barrier() == ["model.seen"]


def test_in_place_parameter_change_is_detected():
    training = Training()
    training.protected.watch_mutations()
    with torch.no_grad():
        training.net.head.weight.mul_(2)
    assert training.protected.mutated_before_barrier() == ["model.head.weight", *BATCH_NORM]


def test_replaced_buffer_is_detected():
    net = nn.Module()
    net.register_buffer("mask", torch.zeros(2))
    protected = Protected()
    protected.add(model=net)
    protected.watch_mutations()
    net.mask = torch.zeros(2)
    assert protected.mutated_before_barrier() == ["model.mask"]


def test_previous_update_is_not_reported_as_a_mutation():
    training = Training()
    training.step(0)
    training.protected.watch_mutations()
    assert training.protected.mutated_before_barrier() == BATCH_NORM


def test_per_step_bookkeeping_is_cheap():
    layers = [nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)) for _ in range(50)]
    net = nn.Sequential(*layers)
    optimizer = torch.optim.AdamW(net.parameters())
    protected = Protected()
    protected.add(model=net, optimizer=optimizer)

    def each_step():
        protected.values()
        protected.watch_mutations()
        protected.mutated_before_barrier()

    each_step()
    assert lines_run(each_step) < 10_000


# ---- unsupported state --------------------------------------------------------------------------


def assert_rejected(message, **objects):
    with pytest.raises(UsageError, match=message):
        protect_and_check(objects)


def protect_and_check(objects):
    protected = Protected()
    protected.add(**objects)
    protected.check()


def test_stateless_objects_are_rejected():
    class Half:
        def state_dict(self):
            return {}

    assert_rejected(r"answer.*int has no state_dict\(\) and load_state_dict", answer=42)
    assert_rejected(r"net.*neither parameters nor buffers", net=nn.ReLU())
    assert_rejected(r"half.*Half has no load_state_dict", half=Half())
    assert_rejected(r"Implement it, or keep the object's data in a dict", half=Half())


def test_trainable_parameter_without_a_registered_optimizer_is_rejected():
    net = Net()
    assert_rejected(
        r"model\.norm\.weight is trainable.*run\.protect",
        model=net,
        o=torch.optim.SGD(net.conv.parameters(), lr=1),
    )


def test_frozen_and_averaged_models_and_extra_parameters_are_accepted():
    net, teacher, other = nn.Linear(2, 2), nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2)
    protected = Protected()
    protected.add(
        model=net,
        teacher=teacher,
        averaged=AveragedModel(net),
        optimizer=torch.optim.SGD([*net.parameters(), *other.parameters()], lr=1),
    )
    protected.check()
    assert "optimizer.group0.2" in protected.tensors()


def test_lbfgs_and_zero_with_overlap_are_rejected():
    net = nn.Linear(2, 2)
    assert_rejected("LBFGS", optimizer=torch.optim.LBFGS(net.parameters()))

    class ZeroRedundancyOptimizer(torch.optim.SGD):
        _overlap_with_ddp = True

    assert_rejected("overlap_with_ddp=False", optimizer=ZeroRedundancyOptimizer(net.parameters(), lr=1))


def test_optimizer_in_backward_is_rejected():
    net = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(net.parameters(), lr=1)

    def hook(parameter):
        optimizer.step()

    net.weight.register_post_accumulate_grad_hook(hook)
    assert_rejected("stepped during backward", model=net, optimizer=optimizer)


def test_harmless_gradient_hooks_are_accepted():
    net = nn.Linear(2, 2)
    net.weight.register_post_accumulate_grad_hook(lambda parameter: parameter.grad.mul_(2))
    protected = Protected()
    protected.add(model=net, optimizer=torch.optim.SGD(net.parameters(), lr=1))
    protected.check()


def test_function_in_state_is_rejected_with_its_path():
    assert_rejected(r"counters: .*callback.* holds a ", counters={"callback": len})


def test_large_state_outside_modules_is_rejected():
    assert_rejected("20 MiB of tensors", ema={"weights": torch.zeros(5 << 20)})


def test_duplicate_name_is_rejected():
    protected = Protected()
    protected.add(counters={})
    with pytest.raises(UsageError, match="already registered"):
        protected.add_per_rank(counters={})
    with pytest.raises(UsageError, match="Choose a different name"):
        protected.add(counters={})


def test_extra_parameter_group_on_the_replica_is_rejected():
    net = nn.Linear(2, 2)
    source, target = Protected(), Protected()
    source.add(optimizer=torch.optim.SGD([{"params": [net.weight]}, {"params": [net.bias]}], lr=1))
    target.add(optimizer=torch.optim.SGD([net.weight], lr=1))
    with pytest.raises(
        UsageError, match=r"1 parameter groups on this worker but 2 on its replica\. Add all groups before"
    ):
        target.load_values(source.values())


def test_values_of_an_unregistered_object_are_rejected():
    source, target = Protected(), Protected()
    source.add(counters={"a": 1})
    with pytest.raises(UsageError, match="counters"):
        target.load_values(source.values())


# ---- fingerprints -------------------------------------------------------------------------------


def test_digest_distinguishes_dtype_shape_and_bits():
    zero = torch.zeros(4)
    others = [
        -zero,
        zero.double(),
        zero.reshape(2, 2),
        zero[:3],
        torch.zeros(4, dtype=torch.int32),
        torch.zeros(0),
    ]
    assert len({fingerprint.digest(tensor) for tensor in [zero, *others]}) == 7
    assert (
        fingerprint.digest(zero) == fingerprint.digest(copy.deepcopy(zero))
        and len(fingerprint.digest(zero)) == 32
    )


def test_digest_does_not_depend_on_memory_layout():
    matrix = torch.arange(6.0).reshape(2, 3)
    assert fingerprint.digest(matrix.t().contiguous().t()) == fingerprint.digest(matrix)
    for dtype in (torch.bfloat16, torch.bool, torch.uint8, torch.complex64, torch.float8_e4m3fn):
        assert fingerprint.digest(torch.ones(3).to(dtype)) != fingerprint.digest(torch.zeros(3).to(dtype))


def test_combined_digest_ignores_order_but_not_names():
    assert fingerprint.combine_digests({"a": "1", "b": "2"}) == fingerprint.combine_digests(
        {"b": "2", "a": "1"}
    )
    assert fingerprint.combine_digests({"a": "1", "b": "2"}) != fingerprint.combine_digests(
        {"a": "2", "b": "1"}
    )
