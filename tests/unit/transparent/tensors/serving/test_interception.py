"""The first write between two updates is recovered from a copy that is made just in time, within the memory limit."""

from __future__ import annotations

import gc

import pytest
import torch
from torch import nn

from keepstep.system import host_memory
from keepstep.system.host_memory import HostMemory
from keepstep.transparent.tensors import NoReplica
from keepstep.transparent.tensors.serving import interception, retention
from keepstep.transparent.tensors.storages import memory
from keepstep.worker.process.heap import freeze_inherited
from keepstep.worker.session.startup import spare_check
from tests.support import tensor_scripts as scripts
from tests.support.tensor_ranks import LARGE, Job, Script, assert_recovers

pytestmark = pytest.mark.slow

WIDTH = 160  # the first weight is above the size that is copied whatever the limit


@pytest.fixture(autouse=True)
def _serve_small_models_live(monkeypatch):
    monkeypatch.setattr(retention, "ALWAYS_COPIED_BYTES", 0)


def momentum(script):
    return script.optimizers[0].state[script.model[0].weight]["exp_avg"]


def reinitialize(script):
    torch.manual_seed(1)
    script.model[0].reset_parameters()


def prune(script):
    weight = script.model[0].weight
    weight[weight.abs() < weight.abs().median()] = 0


def add_in_place(script):
    weight = script.model[0].weight
    weight += 1


WRITES = {
    "state": lambda script: momentum(script).zero_(),
    "data": lambda script: script.model[0].weight.data.mul_(0.5).add_(0.1),
    "one element": lambda script: script.model[0].weight.view(-1)[1].add_(1),
    "state_dict": lambda script: script.model.state_dict()["0.weight"].neg_(),
    "old alias": lambda script: script.alias.mul_(2),
    "foreach": lambda script: torch._foreach_mul_([momentum(script), *script.model.parameters()], 0.5),
    "early reference": lambda script, zero=torch._VF._foreach_zero_: zero([momentum(script)]),
    "reinitialize": reinitialize,
    "prune": prune,
    "operator": add_in_place,
    "out": lambda script: torch.mul(script.alias, float(abs(0.5)), out=script.alias),
    "in-place function": lambda script: torch.clamp_(script.model[0].weight, min=0),
}


def writing_once(write):
    class WritesOnce(Script):
        def build(self):
            self.alias = self.model[0].weight.data.t()
            return super().build()

        def after(self, step):
            super().after(step)
            if step == 2:
                with torch.no_grad():
                    write(self)

    return WritesOnce


def copied_bytes(rank):
    kept = rank.tensors._served.retention
    return sum(copy.nbytes for copy in (*kept._buffers.values(), *kept._saved.values()))


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_first_write_is_recovered_without_a_standing_copy(write):
    job = assert_recovers(writing_once(write), WIDTH)
    assert copied_bytes(job.lost) == 0


def test_only_functions_that_the_source_writes_with_are_intercepted():
    source = b"""
    torch.cat([torch.add(a, b, out=a), torch.relu(a)]); torch.clamp_(a); torch.detach_(a); torch.missing_(a)
    torch.sort(a, dim=f(g(0)),
               out=(a, b)); torch.dropout(a, 0.1, dropout=1); f(torch.sin(a), out=a)
    """
    assert interception.writing_functions(source) == {"add", "clamp_", "sort"}


def test_write_that_is_not_intercepted_makes_the_recovery_wrong():
    job = Job(writing_once(lambda script: torch.Tensor.mul_(script.alias, 0.5)), WIDTH)
    job.train(3)
    for rank in job.ranks:
        rank.segment()
    job.offer()
    replacement = job.warm_up()
    assert not job.receive(replacement).bit_exact
    assert "had overwritten optimizer0/params/0" in replacement.session.inexact.wrong.reason
    assert "in a way that Keepstep missed" in job.verify(replacement)


def test_unseen_write_before_an_intercepted_one_is_learned():
    class WritesTwice(Script):
        def after(self, step):
            super().after(step)
            if step in (0, 4):
                weight = self.model[0].weight.data
                torch.Tensor.mul_(weight, 0.5).add_(0.1)

    assert_recovers(WritesTwice, WIDTH, steps=5)


def limit_memory(monkeypatch, tmp_path, free_bytes):
    """Put the process into a container of 1 GiB on a large host."""
    files = {
        "proc/meminfo": f"MemTotal: {1 << 30} kB\nMemAvailable: {1 << 29} kB\n",
        "proc/self/cgroup": "0::/\n",
        "sys/fs/cgroup/memory.max": f"{1 << 30}\n",
        "sys/fs/cgroup/memory.current": f"{(1 << 30) - free_bytes}\n",
        "sys/fs/cgroup/memory.stat": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(host_memory.read_host_memory, "__defaults__", (tmp_path,))
    monkeypatch.setattr(memory, "_host_room", memory._HostRoom())


def test_spare_reports_the_memory_of_its_container(monkeypatch, tmp_path):
    limit_memory(monkeypatch, tmp_path, 5 << 20)
    assert spare_check.check_device(torch.device("cpu")).free_bytes == 5 << 20


@pytest.mark.parametrize(
    ("script", "width"),
    [(scripts.Decays, WIDTH), (scripts.ReadsGradients, WIDTH), (scripts.KeepsAverage, LARGE)],
)
def test_copies_that_do_not_fit_change_the_status_until_they_do(monkeypatch, tmp_path, script, width):
    monkeypatch.setattr("keepstep.transparent.tensors.storages.slots.INLINE_BYTES", 1 << 20)
    limit_memory(monkeypatch, tmp_path, HostMemory(0, 1 << 30).headroom_bytes)
    job = Job(script, width)
    job.train(5)
    [problem] = job.survivor.snapshot.problems
    assert isinstance(problem, NoReplica) and "no free memory" in problem.reason
    assert copied_bytes(job.survivor) < 64 << 10
    limit_memory(monkeypatch, tmp_path, 1 << 30)
    job.train(7)
    assert not job.survivor.snapshot.problems
    job.assert_continues(job.replace())


@pytest.fixture
def release_frozen_job():
    """Free the job that a test has frozen. All else is frozen again, or the next job would scan it."""
    yield
    gc.unfreeze()
    gc.collect()
    freeze_inherited()


@pytest.mark.parametrize("script", scripts.EXACT, ids=lambda script: script.__name__)
def test_steps_leave_no_cyclic_garbage(script, release_frozen_job):
    job = Job(script, WIDTH)
    job.train(4)
    freeze_inherited()
    gc.disable()
    try:
        job.train(12)
        assert gc.collect() == 0
    finally:
        gc.enable()


def test_tensors_behave_as_without_interception():
    job = Job(Script, WIDTH)
    job.train(2)
    assert torch.Tensor.copy_ is torch._C.TensorBase.copy_
    assert type(torch.ones(1).add_) is type(torch.ones(1).add)
    assert torch.eye(2).to_sparse().mul_(2).to_dense().sum() == 4
    assert torch.func.vmap(lambda row: row.clone().add_(1))(torch.ones(2, 2)).sum() == 8
    assert nn.LazyLinear(2)(torch.ones(3)).shape == (2,)


@pytest.mark.parametrize("default_device", [None, "cpu"])
def test_compiled_code_stays_one_graph(default_device):
    job = Job(Script, WIDTH)
    job.train(2)
    assert interception._guarded

    def update(first, second):
        first.mul_(2)
        first += 1
        first[0] = 0
        torch._foreach_add_([first, second], 1)
        torch.mul(second, 1, out=second)
        return torch.clamp_(first, min=0) + second

    torch.set_default_device(default_device)
    try:
        compiled = torch.compile(update, backend="aot_eager", fullgraph=True)
        assert compiled(torch.ones(2), torch.ones(2)).tolist() == [3, 6]
    finally:
        torch.set_default_device(None)
        torch.compiler.reset()


class Image(torch.Tensor):
    def halve(self):
        return super().mul_(0.5)


def assign_and_add(image):
    image[0] = 3
    image += 1
    return image


@pytest.mark.parametrize(
    "write",
    [lambda image: image.clamp_(min=3), assign_and_add, lambda image: image.halve()],
    ids=["method", "operators", "super"],
)
def test_write_to_a_subclass_compiles(write):
    interception.install()
    image = torch.ones(2).as_subclass(Image)
    try:
        compiled = torch.compile(lambda image: write(image * 2), backend="eager", fullgraph=True)
        assert compiled(image).tolist() == write(image * 2).tolist()
    finally:
        torch.compiler.reset()


def test_torch_function_gets_the_functions_that_the_script_sees():
    class Reporting(torch.Tensor):
        @classmethod
        def __torch_function__(cls, function, types, args=(), kwargs=None):
            return function

    interception.install()
    tensor = Reporting()
    assert torch._foreach_add_([tensor], 1) is torch._foreach_add_
    assert tensor.add_(1) is torch.Tensor.add_


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("convert", [getattr(torch.jit, "script", None), torch.fx.symbolic_trace])
def test_writes_are_scripted_and_traced(convert):
    if convert is None:
        pytest.skip("this PyTorch has no TorchScript")

    def update(tensor):
        tensors = [tensor]
        torch._foreach_add_(tensors, 1)
        return torch.mul(tensors[0].mul_(2), 1)

    interception.install()
    interception.guard({})
    assert convert(update)(torch.ones(1)).item() == 4
