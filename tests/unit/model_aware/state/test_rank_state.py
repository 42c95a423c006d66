"""Recording and restoring per-rank state: modules, chunked records, assigned entries and late changes."""

from __future__ import annotations

import shutil
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from keepstep.core.events import SelfCheckFailed, SelfCheckPassed
from keepstep.errors import UsageError
from keepstep.model_aware.state.diverged import DIVERGED
from keepstep.model_aware.state.recorder import StateRecorder, decode_record
from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.state.variables import OTHER_VARIABLES
from keepstep.wire.chunks import CHUNK_BYTES, digests_of
from keepstep.wire.memory.shared_memory import KEPT_RECORDS, WorkerSegment
from keepstep.worker.session.checks import SUCCESSES_TO_PASS, Checks
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.tensor_bytes import device_bytes, host_bytes

LIMIT_BYTES = 64 << 10


class Rank:
    """A recorder with its shared-memory segment."""

    def __init__(self, path: Path, objects: dict[str, Any]) -> None:
        self.events: list[object] = []
        self.protected = Protected()
        self.protected.add_per_rank(**objects)
        self.page = WorkerSegment.create(str(path), 0, LIMIT_BYTES)
        self.recorder = StateRecorder(
            self.page, self.protected, LIMIT_BYTES, Checks(0, self.events.append, print)
        )

    def start(self, step: int) -> None:
        self.recorder.write_start(step, f"{step:032x}", None, 0)
        self.recorder.save_snapshot(step)

    def barrier(self, step: int) -> None:
        self.recorder.write_barrier(step, f"{step:032x}", None, 0)

    def newest(self) -> bytes:
        payload = self.page.records()[0].payload
        return b"".join(self.page.chunks.read(digest) for digest in digests_of(payload)) or payload

    def stored_bytes(self) -> int:
        with WorkerSegment.open(self.page.path) as reader:
            return sum(len(reader.chunks.read(digest)) for digest in reader.chunks.digests())


Make = Callable[..., Rank]


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Make]:
    monkeypatch.setattr(
        "keepstep.worker.backup.chunks._MAX_RESERVED_BYTES", 32 << 20
    )  # tmp_path may be small
    ranks: list[Rank] = []

    def make_rank(**objects: Any) -> Rank:
        ranks.append(Rank(tmp_path / f"page-{len(ranks)}", objects))
        return ranks[-1]

    yield make_rank
    for rank in ranks:
        rank.page.close()


@pytest.mark.parametrize("sparse", [False, True])
def test_module_and_optimizer_continue_exactly(make: Make, sparse: bool) -> None:
    modules = [nn.Embedding(4, 3, sparse=sparse) for _ in range(2)]
    optimizers = [
        (torch.optim.SparseAdam if sparse else torch.optim.Adam)(one.parameters()) for one in modules
    ]
    for module in modules:
        module.register_buffer("cache", None, persistent=False)
    source, target = (make(net=net, adam=adam) for net, adam in zip(modules, optimizers, strict=True))

    def train(index: int) -> None:
        modules[index](torch.tensor([1, 2, 1])).square().sum().backward()  # gradients accumulate
        optimizers[index].step()

    train(0)
    modules[0].eval().cache = torch.arange(3)
    source.start(1)
    target.recorder.load(source.newest())
    train(0)
    train(1)
    assert torch.equal(modules[0].weight, modules[1].weight)
    assert modules[1].cache.tolist() == [0, 1, 2] and not modules[1].training
    with pytest.raises(UsageError, match="does not match its saved state"):
        make(net=nn.Embedding(5, 3)).recorder.load(source.newest())


def test_large_state_is_stored_only_where_it_changes_and_restored_for_a_retry(make: Make) -> None:
    tensor, array = torch.rand(1 << 20), np.asfortranarray(np.random.rand(512, 1024))
    state = {"note": b"", "tensor": tensor, "array": array, "strided": np.random.rand(20_000)[::2]}
    rank = make(state=state)
    rank.start(4)
    original, stored = serialization.to_bytes(state), rank.stored_bytes()
    rank.barrier(5)
    assert rank.stored_bytes() == stored

    tensor.data[300_000] += 1
    array[7, 700] += 1
    state["note"] = b"shifts everything after it"
    rank.barrier(5)
    assert rank.stored_bytes() - stored < 3 * CHUNK_BYTES
    assert serialization.to_bytes(
        decode_record(rank.newest())["per_rank"]["state"]
    ) == serialization.to_bytes(state)

    rank.recorder.rollback(4)
    assert serialization.to_bytes(state) == original and state["tensor"] is tensor and state["array"] is array


def test_a_queue_of_small_pieces_shares_chunks_after_it_advances(make: Make) -> None:
    generator = np.random.default_rng(0)
    queue = deque((generator.random(512) for _ in range(2000)), maxlen=2000)
    rank = make(queue=queue)
    rank.barrier(4)
    stored = rank.stored_bytes()
    queue.append(generator.random(512))
    rank.barrier(5)
    assert rank.stored_bytes() < 1.3 * stored
    restored: deque[Any] = deque(maxlen=2000)
    make(queue=restored).recorder.load(rank.newest())
    assert np.array_equal(restored, queue)


def test_chunks_are_freed_with_their_records(make: Make) -> None:
    state: dict[str, Any] = {}
    rank = make(state=state)
    for step in range(10):
        state["rollout"] = np.random.bytes(CHUNK_BYTES)
        rank.barrier(step)
    assert rank.stored_bytes() // CHUNK_BYTES == KEPT_RECORDS
    state.clear()
    for step in range(10, 10 + KEPT_RECORDS):
        rank.barrier(step)
    assert rank.stored_bytes() == 0


def test_scarce_shared_memory_suspends_protection(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    rank = make(rollout=torch.rand(1 << 20))
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=64 << 20, free=34 << 20))
        rank.start(0)
    assert "Enlarge /dev/shm" in rank.events[0].reason and rank.stored_bytes() == 0
    for step in range(SUCCESSES_TO_PASS):
        rank.barrier(step + 1)
    assert [type(event) for event in rank.events] == [SelfCheckFailed, SelfCheckPassed]


def test_restoring_a_prefetched_batch_does_not_overwrite_the_dataset(make: Make) -> None:
    def build() -> tuple[list[Any], dict[str, Any]]:
        data = [{"x": torch.tensor(number)} for number in range(3)]
        return data, {"next": data[0], "queue": deque([data[1]], maxlen=1), "total": torch.tensor(0)}

    data, state = build()
    rank = make(state=state)
    rank.start(0)
    state["next"] = data[2]
    state["queue"].append(data[2])
    state["total"] += 5
    for _ in range(2):  # the replacement fails too
        rank.start(1)
        payload, (data, state) = rank.newest(), build()
        total, rank = state["total"], make(state=state)
        rank.recorder.load(payload)
        assert [batch["x"] for batch in data] == [0, 1, 2]
        assert (state["next"]["x"], state["queue"][0]["x"], total) == (2, 2, 5)


@pytest.mark.parametrize(
    ("when", "inexact"),
    [
        ("early", [False, False, False]),
        ("in block", [True, False, False]),
        ("after block", [True, True, False]),
    ],
)
def test_only_records_that_may_lack_a_late_change_are_inexact(
    make: Make, when: str, inexact: list[bool]
) -> None:
    state = {"count": 0}
    rank = make(state=state)
    for step in range(1, 5):
        changing = when if step < 4 else "not in every step"
        state["count"] += changing == "early"
        rank.barrier(step)
        payloads = [rank.newest()]
        state["count"] += changing == "in block"
        rank.recorder.write_block_end()
        payloads.append(rank.newest())
        state["count"] += changing == "after block"
        rank.start(step)
        payloads.append(rank.newest())
    for payload, expected in zip(payloads, inexact, strict=True):
        target = make(state={})
        target.recorder.load(payload)
        assert bool(target.protected.inexact.wrong) == expected
        assert bool(target.protected.inexact.take_reason()) == expected


@pytest.mark.parametrize("change", ["a logged variable", "a generator", "an earlier step"])
def test_other_late_changes_do_not_fail_a_recovery(make: Make, change: str) -> None:
    state = {"count": 0}
    variables = {"objects": {OTHER_VARIABLES: 0}}
    rank = make(state=state)
    rank.protected.per_rank[DIVERGED] = variables
    for step in range(1, 4):
        rank.barrier(step)
        rank.recorder.write_block_end()
        variables["objects"][OTHER_VARIABLES] += change == "a logged variable"
        torch.rand(int(change == "a generator"))
        state["count"] += change == "an earlier step" and step == 2
        rank.start(step)
    del rank.protected.per_rank[DIVERGED]
    rank.barrier(4)
    target = make(state={})
    target.recorder.load(rank.newest())
    assert target.protected.inexact.reasons() and not target.protected.inexact.wrong


def test_a_new_entry_or_annex_is_recorded_but_is_not_a_late_change(make: Make) -> None:
    rank = make()
    rank.barrier(1)
    rank.recorder.extras = bytes(2 * LIMIT_BYTES)
    rank.start(1)
    assert decode_record(rank.newest())["annex"] == rank.recorder.extras
    rank.barrier(2)
    rank.protected.add_per_rank(added={"count": 1})
    rank.start(2)
    assert decode_record(rank.newest())["per_rank"] == {"added": {"count": 1}}
    assert not rank.recorder.late_changes


def test_an_unsupported_value_late_in_training_ends_only_protection(make: Make) -> None:
    state: dict[str, Any] = {}
    rank, target = make(state=state), make(state={})
    rank.start(50)
    state["handle"] = object()
    rank.barrier(51)
    assert "state.handle" in rank.events[0].reason
    target.recorder.load(rank.newest())
    assert "state.handle" in target.protected.inexact.wrong.reason


def test_packing_for_one_copy_preserves_each_tensor() -> None:
    grid = torch.rand(200, 100)
    tensors = [
        torch.tensor(True),
        torch.tensor(7),
        grid.t(),
        grid[:1, 3],
        grid.bfloat16(),
        grid.cfloat().conj(),
    ]
    assert list(map(bytes, device_bytes(tensors))) == [bytes(host_bytes(tensor)) for tensor in tensors]
