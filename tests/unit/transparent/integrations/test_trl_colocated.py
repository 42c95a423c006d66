"""The rules for colocated engines, with a real collective log and the outline of TRL's `VLLMGeneration`."""

import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

from keepstep.errors import KeepstepError
from keepstep.patching.patches import Patches
from keepstep.transparent import library_limits, notices
from keepstep.transparent.collectives import samples
from keepstep.transparent.collectives.graphs import GraphTable
from keepstep.transparent.collectives.operations.calls import CollectiveCall
from keepstep.transparent.collectives.operations.log import CollectiveLog, LoggedCollective
from keepstep.transparent.collectives.operations.results import WarmupResultCache
from keepstep.transparent.integrations import vllm
from keepstep.transparent.integrations.trl import colocated
from keepstep.transparent.sandbox import places
from keepstep.transparent.snapshot.type_rules import cuda_rules


class Engine:
    def __init__(self):
        vllm._construct(vllm.ENGINE, lambda: None)
        self.weights = "initial"

    def generate(self, prompts):
        torch.rand(1 + secrets.randbelow(100))
        return SimpleNamespace(weights=self.weights, prompts=prompts, tokens=secrets.token_hex())


class Generation:
    def __init__(self, tensor_parallel_size=1, enable_sleep_mode=False, is_fsdp=False):
        self.mode = "colocate"
        self.tensor_parallel_size = tensor_parallel_size
        self.enable_sleep_mode = enable_sleep_mode
        self.weights = "initial"
        self._dist = SimpleNamespace(is_fsdp=is_fsdp, is_zero3=False)
        self._init_vllm()

    def _init_vllm(self):
        self.llm = Engine()

    def sync_weights(self):
        self.llm.weights = self.weights

    def generate(self, prompts):
        return self.llm.generate(prompts)


@pytest.fixture
def rank(monkeypatch):
    rank = SimpleNamespace(
        groups=SimpleNamespace(warming_up=False),
        machine=SimpleNamespace(step_count=0),
        log=CollectiveLog(),
        results=WarmupResultCache(lambda: 0),
    )
    recorder = samples.SampleRecorder(rank, rank.log, SimpleNamespace(tap=None), rank.results)
    monkeypatch.setattr(samples, "recorder", recorder)
    monkeypatch.setattr(library_limits, "_unprotected", [])
    monkeypatch.setattr(library_limits, "_verification_checks", [])
    monkeypatch.setattr(notices, "_notices", [])
    patches = Patches(on_error=lambda error: pytest.fail(repr(error)))
    colocated.ColocatedEngines()._install(SimpleNamespace(VLLMGeneration=Generation, LLM=Engine), patches)
    yield rank
    patches.remove()


def complete_collective(log):
    call = CollectiveCall(
        "allreduce", [[torch.zeros(1)], torch.distributed.AllreduceOptions()], 0, nccl=False
    )
    entry = LoggedCollective(log.channel("0,1#0/cpu"), "0,1#0", call, None)
    log.append(entry)
    log.complete(entry, None)


@pytest.mark.parametrize(
    "use",
    [
        lambda generation: generation.generate([1]),
        lambda generation: generation.llm.generate([1]),
        lambda generation: generation.sync_weights(),  # only its peers sample
    ],
)
def test_collective_after_sampling_is_not_replayed(rank, use):
    complete_collective(rank.log)
    use(Generation())
    assert rank.log.is_replayable
    complete_collective(rank.log)
    assert not rank.log.is_replayable
    rank.log.clear()
    complete_collective(rank.log)
    assert rank.log.is_replayable


def test_engine_with_each_steps_weights_is_protected_but_unverified(rank):
    generation = Generation()
    for step in (0, 1, 4):
        rank.machine.step_count = step
        generation.sync_weights()
        generation.generate([1])
        generation.generate([2])
    assert library_limits.why_unprotected() is None
    assert library_limits.why_unverified() == colocated.NEW_ENGINE


@pytest.mark.parametrize(
    ("build", "advice"),
    [
        (lambda: Generation(tensor_parallel_size=2), "vllm_tensor_parallel_size=1"),
        (lambda: Generation(enable_sleep_mode=True), "vllm_enable_sleep_mode=False"),
        (lambda: (Generation(), Engine().generate([1])), "generate on a server"),
    ],
)
def test_unsupported_engine_ends_protection(rank, build, advice):
    build()
    assert advice in library_limits.why_unprotected()


def test_communicator_within_a_protected_engine_ends_protection(rank):
    with vllm.recoverable(vllm.ENGINE):
        vllm._construct(vllm.COMMUNICATOR, lambda: None)
    assert library_limits.why_unprotected() == vllm.COMMUNICATOR


def test_rare_weight_sync_ends_protection_without_changing_the_weights(rank):
    generation = Generation()
    generation.sync_weights()
    generation.weights = "current"
    rank.machine.step_count += 1
    assert generation.generate([1]).weights == "initial"
    assert "vllm_sync_frequency=1" in library_limits.why_unprotected()


def restored_generation(rank, **settings):
    rank.groups.warming_up = True
    generation = Generation(**settings)
    generation.sync_weights()
    rank.groups.warming_up = False
    generation.weights = "current"
    return generation


def test_replacement_does_not_sample_from_its_warm_ups_weights(rank):
    assert restored_generation(rank).generate([1]).weights == "current"


def test_sharded_replacement_that_cannot_load_its_weights_raises(rank):
    with pytest.raises(KeepstepError, match="weights of an earlier step"):
        restored_generation(rank, is_fsdp=True).generate([1])


def in_rank_and_warm_up(rank, *batches):
    """Return the rollouts of each, with the next random number."""
    seen = []
    for prompts in batches:
        seen.append((Generation().generate(prompts=prompts), torch.rand(1).item()))
        rank.results.load(rank.results.serialize()[0])
        rank.groups.warming_up = True
    return seen


def test_warm_up_gets_the_ranks_rollouts_and_generators(rank):
    original, repeated = in_rank_and_warm_up(rank, [1], [1])
    assert repeated == original


def test_warm_up_with_another_batch_size_samples(rank):
    _, (rollouts, _) = in_rank_and_warm_up(rank, [1], [1, 2])
    assert rollouts.prompts == [1, 2]


def test_warm_up_samples_what_exceeded_the_limit(rank, monkeypatch):
    monkeypatch.setattr(samples, "MAX_KEPT_BYTES", 100)
    original, repeated = in_rank_and_warm_up(rank, [1], [1])
    assert repeated != original


def test_rollouts_that_cannot_be_recorded_are_reported(rank):
    prompts = [threading.Lock()]
    assert all(rollouts.prompts is prompts for rollouts, _ in in_rank_and_warm_up(rank, prompts, prompts))
    assert "cannot be recorded" in notices._notices[-1]


def test_sampling_in_a_thread_ends_the_replay_too(rank):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(Generation().generate, [1]).result()
    complete_collective(rank.log)
    assert not rank.log.is_replayable


@pytest.mark.parametrize(("module", "count"), [("vllm.compilation.cuda_graph", 0), ("vllm_helpers", 1)])
def test_warm_up_need_not_repeat_the_engines_graph_captures(monkeypatch, module, count):
    monkeypatch.setattr(cuda_rules, "_captures", [])
    graph = type("Graph", (), {})()
    exec("table.capture_begin(id, graph)", {"__name__": module, "table": GraphTable(), "graph": graph})
    assert len(cuda_rules.graph_captures()) == count


def test_warm_up_shares_the_engines_compiler_cache():
    assert "/home/user/.cache/vllm" in places._find_caches(("/home/user", "", "", ""), "/tmp", "/project", 0)
