"""When a wrapper may use its CUDA graph, and which graphs a rank rejects. `tests/cuda/test_recapture.py` has real ones."""

from types import SimpleNamespace

import pytest
import torch

from keepstep.patching.patches import Patches
from keepstep.transparent import backward_loss, library_limits, recapture
from keepstep.transparent.collectives import issuer as issuer_module
from keepstep.transparent.collectives.graph_issuer import GraphIssuer
from keepstep.transparent.collectives.graphs import FAKED, OUTDATED, CapturedCall, GraphTable
from keepstep.transparent.integrations.torchtitan import INTEGRATIONS
from keepstep.transparent.snapshot.type_rules import cuda_rules
from tests.unit.transparent.collectives.cluster import Cluster


class Graph:
    pass


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path, ["a", "a"])
    yield cluster
    cluster.close()


@pytest.fixture
def issuer(cluster, monkeypatch):
    issuer = cluster.ranks[0].collectives.issuer
    monkeypatch.setattr(recapture, "_graphs", GraphIssuer(issuer))
    monkeypatch.setattr(cuda_rules, "_captures", [])
    monkeypatch.setattr(torch.cuda, "synchronize", lambda: None)
    return issuer


def library(teardown=lambda self: None):
    """Return a stand-in for torchtitan's module, with the adapter. Its wrappers return what they have done."""

    class Manager:
        def __init__(self):
            self._initialized = self._stream = self._dummy_graph = None
            self._graph_pool = 0

        def maybe_initialize(self):
            self._graph_pool += 1

    class Wrapper:
        def __init__(self, eager_calls):
            self._graph = self._args = self._output = None
            self._warmup_remaining = eager_calls

        def __call__(self, output=None):
            action = "eager" if self._warmup_remaining else "replay" if self._graph else "capture"
            self._warmup_remaining = max(0, self._warmup_remaining - 1)
            if action == "capture":
                self._graph = Graph()
            return action if output is None else output

    Wrapper.teardown = teardown
    module = SimpleNamespace(CUDAGraphWrapper=Wrapper, _manager=Manager())
    INTEGRATIONS[0].adapters[0].install(module, Patches())
    return module


def test_survivor_captures_again_after_the_repeated_step_and_its_eager_calls(cluster, issuer):
    module = library()
    wrapper = module.CUDAGraphWrapper(2)
    assert [wrapper() for _ in range(4)] == ["eager", "eager", "capture", "replay"]
    assert "_graph" not in vars(wrapper) and not issuer.log.is_replayable
    cluster.commit()
    cluster.replace(1)
    assert {wrapper() for _ in range(5)} == {"eager"}
    assert issuer.log.is_replayable and module._manager._graph_pool == 1
    cluster.commit()
    assert [wrapper() for _ in range(4)] == ["eager", "eager", "capture", "replay"]


def test_late_eager_call_gets_the_memory_of_the_other_graphs(cluster, issuer):
    training, validation = map(library().CUDAGraphWrapper, (1, 0))
    cluster.replace(1)
    cluster.commit()
    calls = (training, training, validation, validation, training, training)
    assert [call() for call in calls] == ["eager", "capture", "eager", "capture", "capture", "replay"]


def test_warm_up_never_captures(cluster, issuer):
    cluster.ranks[0].session.groups.set_state(warming_up=True)
    wrapper = library().CUDAGraphWrapper(0)
    assert {wrapper() for _ in range(3)} == {"eager"}


def test_output_of_a_training_call_is_its_loss(issuer, monkeypatch):
    losses = []
    monkeypatch.setattr(backward_loss, "recorder", SimpleNamespace(is_recording=True, add=losses.append))
    wrapper = library().CUDAGraphWrapper(1)
    for loss in (1.0, 2.0, 3.0):
        wrapper((torch.tensor(loss), {}))
    with torch.no_grad():
        wrapper(torch.tensor(4.0))
    assert losses == [1, 2, 3]


def test_release_that_keeps_more_with_its_graph_is_not_adapted():
    with pytest.raises(LookupError, match="teardown also uses _events"):
        library(teardown=lambda self: self._events.clear())


def test_unknown_subclass_runs_unprotected(issuer, monkeypatch):
    monkeypatch.setattr(library_limits, "_unprotected", [])
    assert type("Custom", (library().CUDAGraphWrapper,), {})(0)() == "capture"
    assert "cannot make Custom capture" in library_limits.why_unprotected()


@pytest.mark.parametrize("reason", [FAKED, OUTDATED], ids=["faked", "outdated"])
def test_rank_rejects_a_graph_with_invalid_collectives(cluster, issuer, reason):
    table = GraphTable()
    table.on_replay = GraphIssuer(issuer).replay_graph
    graph = Graph()
    table.capture_begin(id, graph)
    if reason == FAKED:
        table.add_faked()
    else:
        route = issuer.new_route(issuer.dispatcher.link, issuer.table.world.key, "channel")
        table.add(CapturedCall(route, "allreduce", 4))
    table.capture_end(id, graph)
    cluster.replace(1)
    replayed = []
    with pytest.raises(RuntimeError, match=reason):
        table.replay(replayed.append, graph)
    assert not replayed and cluster.ranks[0].diverged == [reason]

    table.capture_begin(id, graph)  # now without collectives
    table.capture_end(id, graph)
    table.replay(replayed.append, graph)
    assert replayed == [graph]


def test_warm_up_whose_fakes_native_code_has_captured_takes_no_rank(issuer, monkeypatch):
    monkeypatch.setattr(issuer_module, "graph_table", table := GraphTable())
    table.add_faked()
    with pytest.raises(RuntimeError, match=FAKED):
        issuer.go_live()
