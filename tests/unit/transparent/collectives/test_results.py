"""Which results of collectives a warm-up gets, and when their absence is a problem."""

from __future__ import annotations

import threading

import pytest
import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
from torch.distributed.fsdp import fully_shard

from keepstep.transparent.collectives.operations import results as module
from keepstep.transparent.collectives.operations.results import WarmupResultCache

KIB = 1 << 10


@pytest.fixture(autouse=True)
def small_allowance(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ALLOWANCE_BYTES", 16 * KIB)


def receive(results: WarmupResultCache, output: torch.Tensor):
    """Record `output` as the issuer does, and return its key."""
    key = results.key("broadcast", output.nbytes)
    if results.reserve(key, output.nbytes, [output]):
        results.record(key, output.clone().view(torch.uint8))
    return key


def test_results_of_a_new_call_site_may_exceed_the_allowance() -> None:
    live, warm_up = WarmupResultCache(lambda: 1024 * KIB), WarmupResultCache(lambda: 0)
    outputs = [torch.randn(32 * KIB), *(torch.tensor([number]) for number in range(20))]
    keys = [receive(live, output) for output in outputs]
    data, problem = live.serialize()
    warm_up.load(data)
    assert problem is None
    assert [bytes(warm_up.lookup(key)) for key in keys] == [output.numpy().tobytes() for output in outputs]


def test_result_above_the_limit_is_a_problem_that_names_its_line() -> None:
    results = WarmupResultCache(lambda: 64 * KIB)
    receive(results, torch.zeros(32 * KIB))
    assert "test_results.py:" in str(results.serialize()[1])


def test_call_site_of_the_previous_segment_only_has_the_allowance() -> None:
    results, problems = WarmupResultCache(lambda: 1024 * KIB), []
    for _ in range(2):
        receive(results, torch.zeros(32 * KIB))
        problems.append(results.serialize()[1])
        results.clear()
    assert problems[0] is None and "in every step" in str(problems[1])


@pytest.mark.parametrize("limit_bytes", [0, 1024 * KIB])
def test_parameters_that_the_script_broadcasts_are_not_kept(limit_bytes: int) -> None:
    results, parameter = WarmupResultCache(lambda: limit_bytes), torch.nn.Parameter(torch.zeros(32 * KIB))
    receive(results, parameter.data)
    assert results.serialize() == (b"", None)


@pytest.mark.parametrize("limit_bytes", [0, 1024 * KIB])
def test_weights_that_rank_0_broadcasts_into_fsdp2_are_not_kept(
    limit_bytes: int, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """They arrive in temporary tensors, and are left out only because `fully_shard` advances autograd's counter."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    request.addfinalizer(dist.destroy_process_group)
    results = WarmupResultCache(lambda: limit_bytes)
    keys = []
    monkeypatch.setattr(dist, "broadcast", lambda tensor, **_: keys.append(receive(results, tensor)))
    model = fully_shard(torch.nn.Linear(KIB, 32, bias=False, device="meta")).to_empty(device="cpu")
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    set_model_state_dict(model, {"weight": torch.ones(32, KIB)}, options=options)
    assert keys and results.serialize() == (b"", None)


def test_gradients_that_the_script_reduces_are_not_kept() -> None:
    results, parameter = WarmupResultCache(lambda: 0), torch.nn.Parameter(torch.zeros(32 * KIB))
    parameter.sum().backward()
    receive(results, parameter.grad.clone())
    assert results.serialize() == (b"", None)


@pytest.mark.parametrize("size_bytes", [4, 32 * KIB], ids=["norms", "buckets"])
def test_gradient_reductions_on_a_devices_backward_thread_are_not_setup_results(size_bytes: int) -> None:
    results = WarmupResultCache(lambda: 64 * KIB)
    kept = []

    def reduce(weight: torch.Tensor) -> None:
        for _ in range(100):
            key = results.key("allreduce", size_bytes)
            kept.append(key is not None and results.reserve(key, size_bytes, [weight.grad]))

    def backward_as_on_a_gpu() -> None:
        """Have no frame of torch.autograd, and a sequence number that the forward pass has not advanced."""
        results.clear()
        engine = torch.autograd.Variable._execution_engine
        engine.run_backward((loss,), (torch.ones(()),), False, False, (), True, True)

    weight = torch.ones(1, requires_grad=True)
    weight.register_post_accumulate_grad_hook(reduce)
    loss = weight.sum()
    thread = threading.Thread(target=backward_as_on_a_gpu)
    thread.start()
    thread.join()
    assert len(kept) == 100 and sum(kept) * size_bytes <= 16 * KIB
    assert results.serialize()[1] is None
