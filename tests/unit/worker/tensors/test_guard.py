"""`TensorGuard` against the getters that it stands for."""

import contextlib
import random
import sys
import threading
import weakref
from array import array
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta

from keepstep.worker.process import native
from keepstep.worker.tensors import guard
from keepstep.worker.tensors.guard import TensorGuard, can_guard


class Marked(torch.Tensor):
    pass


def distributed(local, placement=None):
    with mock.patch("torch.distributed.device_mesh.get_rank", return_value=0):  # there is no process group
        mesh = DeviceMesh("cpu", [0], _init_backend=False)
    meta = TensorMeta(local.shape, local.stride(), local.dtype)
    return DTensor(local, DTensorSpec(mesh, (placement or Shard(0),), meta), requires_grad=False)


def random_tensor(rng, device):
    shape = [rng.choice([1, 2, 2, 3]) for _ in range(rng.randrange(8))]
    dtype = rng.choice([torch.float32, torch.bfloat16, torch.complex64])
    dense = torch.empty(shape, dtype=dtype, device=device)
    forms = [torch.detach, nn.Parameter, distributed, torch.ravel, lambda tensor: tensor.as_subclass(Marked)]
    return rng.choice(forms)(dense)


def full_check(tensor, kept):
    """Return all that a guard covers. `kept` keeps the objects alive, so that their ids stay unique."""
    if tensor.is_sparse:
        return "sparse"
    objects = [tensor, tensor._backward_hooks, tensor._post_accumulate_grad_hooks]
    found = [type(tensor), tensor.dtype, tensor.device, tensor.shape, tensor.stride()]
    found += [tensor.storage_offset(), tensor.is_conj(), tensor.is_neg(), tensor.requires_grad]
    with contextlib.suppress(RuntimeError):
        found.append(tensor.is_leaf)
    if isinstance(tensor, DTensor):
        objects += [tensor.device_mesh, tensor.placements]
        found.append(full_check(tensor._local_tensor, kept))
    else:
        objects.append(tensor.untyped_storage())
        found += [tensor.data_ptr(), tensor.untyped_storage().nbytes()]
    kept += objects
    return found, list(map(id, objects))


CHANGES = """
t.data = torch.empty_like(t)
t.data = torch.empty_like(t, device="cpu")
t.data = t.data.transpose(0, -1)
t.data = t.data[1:]
t.data = t.data[..., :1]
t.data = t.data.view(torch.float16)
t.transpose_(-1, -2)
t.unsqueeze_(0)
t.as_strided_(t.shape, [0] * t.ndim)
t.resize_(t.numel() + 1)
t.set_(torch.empty_like(t))
t.untyped_storage().resize_(t.untyped_storage().nbytes() + 64)
t.share_memory_()
t.requires_grad_(not t.requires_grad)
t._base.requires_grad_()
t.add_(torch.ones((), requires_grad=True))
torch._C._set_neg(t, not t.is_neg())
torch._C._set_conj(t, t.is_complex() and not t.is_conj())
torch.utils.swap_tensors(t, torch.empty_like(t))
t.register_hook(print)
t.register_post_accumulate_grad_hook(print)
t.__class__ = Marked
outer._local_tensor = outer._local_tensor.detach()
outer._spec = distributed(outer._local_tensor.detach(), Replicate())._spec
outer._spec.placements = (Replicate(),)
tensors.reverse()
tensors[0] = tensors[0].detach()
tensors.append(t)
""".strip().splitlines()


def check_random_changes(seed, device="cpu", rounds=400):
    """Return the changes that had an effect, all of which a guard must have noticed."""
    rng = random.Random(seed)
    effective = set()
    for _ in range(rounds):
        tensors = [random_tensor(rng, device) for _ in range(2)]
        outer = rng.choice(tensors)
        names = {"tensors": tensors, "outer": outer, "Replicate": Replicate}
        for change in rng.sample(CHANGES, 3):
            names["t"] = getattr(outer, "_local_tensor", outer)
            kept = []
            before = [full_check(tensor, kept) for tensor in tensors]
            fast = TensorGuard(tensors)
            assert fast.holds(tensors)
            with contextlib.suppress(RuntimeError, AttributeError, IndexError):  # it does not suit the tensor
                exec(change, globals(), names)
            if [full_check(tensor, kept) for tensor in tensors] != before:
                assert not fast.holds(tensors), f"seed {seed}: {change}"
                effective.add(change)
            if "share_memory_" in change:  # PyTorch crashes if such a storage is resized
                break
    return effective


@pytest.fixture
def in_python(monkeypatch):
    monkeypatch.setattr(native, "fast_checks", None)


@pytest.fixture(params=["native", "memory", "getters"])
def either_path(request, monkeypatch):
    """Run a test as usual, without the extension, and after a failed self-test."""
    if request.param == "memory":
        request.getfixturevalue("in_python")
    if request.param == "getters":
        offsets = guard._find_offsets()
        too_short = offsets._replace(tensor_impl=offsets.tensor_impl[:-8])
        monkeypatch.setattr(guard, "_find_offsets", lambda: too_short)
    guard._field_offsets.cache_clear()
    assert (guard._field_offsets() is not None) == (request.param != "getters")
    yield
    guard._field_offsets.cache_clear()


@pytest.mark.slow
def test_guard_notices_all_that_the_getters_show(either_path):
    assert check_random_changes(seed=0) == set(CHANGES)


def test_guard_holds_while_a_model_trains(either_path):
    model = nn.Linear(3, 3)
    tensors = [*model.parameters(), distributed(torch.ones(2)), torch.empty(2, device="meta")]
    fast = TensorGuard(tensors)
    model(torch.ones(3)).sum().backward()
    with torch.no_grad():
        model.weight -= model.weight.grad
    assert fast.holds(tensors)


def test_guard_keeps_no_tensor_alive(either_path):
    tensor = torch.ones(3)
    fast = TensorGuard([tensor])
    references = [weakref.ref(tensor), weakref.ref(tensor.untyped_storage())]
    del tensor
    assert [reference() for reference in references] == [None, None]
    assert not fast.holds([object()])


def test_guard_of_a_sparse_tensor_never_holds(either_path):
    tensor = torch.ones(3)
    earlier = TensorGuard([tensor])
    torch.utils.swap_tensors(tensor, torch.ones(3).to_sparse())
    assert not can_guard(tensor)
    assert not earlier.holds([tensor])
    assert not TensorGuard([tensor]).holds([tensor])


@pytest.mark.parametrize(
    ("change", "first_freed_level"),
    [
        ("tensors[0] = torch.ones(3)", 0),
        ("torch.utils.swap_tensors(tensors[0], torch.ones(3))", 1),
        ("tensors[0].data = torch.ones(3)", 2),
    ],
)
def test_freed_objects_are_not_read(change, first_freed_level, in_python):
    tensors = [torch.ones(3)]
    fast = TensorGuard(tensors)
    exec(change)
    for (view,) in fast._metadata._levels[first_freed_level:]:
        view.release()  # reading it now raises an error
    assert not fast.holds(tensors)


def test_extension_reads_nothing_after_a_difference(extension):
    word, unmapped = array("Q", [1]), 8
    spans = array("Q", [word.buffer_info()[0], 8, unmapped, 8]).tobytes()
    assert not extension.has_memory(spans, bytes(16))


@pytest.mark.slow
def test_no_other_thread_runs_between_the_levels(in_python):
    """Another thread flips one byte, which both levels read. They can only match if it flips in between."""
    flag = bytearray(1)
    padding = bytes(2 << 20)  # from this size, `join` releases the GIL for items that are `bytes`
    fast = TensorGuard([])
    fast._metadata._levels = [[memoryview(flag), memoryview(padding)], [memoryview(flag)]]
    fast._metadata._contents = [b"\0" + padding, b"\1"]
    done = threading.Event()

    def flip():
        while not done.is_set():
            flag[0] ^= 1

    thread = threading.Thread(target=flip)
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    thread.start()
    try:
        assert not any(fast.holds([]) for _ in range(100))
    finally:
        done.set()
        thread.join()
        sys.setswitchinterval(interval_s)
