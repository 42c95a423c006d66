"""Retries and state transfers restore a script's counters in place."""

from __future__ import annotations

from collections import deque
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch
from torch import nn

from keepstep.errors import UsageError
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.model_aware.state.registry import Protected
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.session.checks import Checks
from keepstep.worker.tensors import serialization


def recorder_of(folder: Path, protected: Protected) -> StateRecorder:
    page = WorkerSegment.create(str(folder / "page"), 0, 1 << 20)
    return StateRecorder(page, protected, 1 << 16, Checks(0, lambda event: None, lambda text: None))


def register(**objects: Any) -> Protected:
    protected = Protected()
    protected.add(**objects)
    protected.check()
    return protected


def transfer(source: Protected, target: Protected) -> None:
    """Copy the state as a transfer to a replacement does."""
    target.ensure(source.spec())
    for name, tensor in source.tensors().items():
        target.tensors()[name].copy_(tensor)
    target.load_values(serialization.from_bytes(serialization.to_bytes(source.values())))


def test_registered_tensor_counts_a_retried_step_once(tmp_path: Path) -> None:
    total, loss = torch.zeros(1), torch.tensor(3.0, requires_grad=True)
    recorder = recorder_of(tmp_path, register(total=total))
    recorder.save_snapshot(0)
    for _ in range(2):  # two failures in one step
        total += loss  # scripts often forget to detach it
        recorder.rollback(0)
        assert total == 0
    total += 3
    other = torch.zeros(1)
    transfer(register(total=total), register(total=other))
    assert other == 3


def test_values_hold_a_snapshot_of_a_registered_tensor() -> None:
    total = torch.ones(1)
    protected = register(total=total)
    offered, tensors = protected.values(), protected.tensors()
    total += 1
    assert offered["others"]["total"] == 1
    assert not tensors, "tensors() are read while the step continues"


def test_registered_weight_is_transferred_as_a_tensor_not_a_value() -> None:
    weight = torch.zeros(2, requires_grad=True)
    protected = register(weight=weight, optimizer=torch.optim.SGD([weight], lr=0.1))
    assert len(protected.tensors()) == 1
    assert "weight" not in protected.values()["others"]


def test_oversized_registered_tensor_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"average holds 20 MiB of tensors.*buffers"):
        register(average=torch.zeros(5 << 20))


def test_list_length_is_restored_by_transfer_and_retry(tmp_path: Path) -> None:
    history: list[Any] = []
    protected = register(history=history)
    recorder = recorder_of(tmp_path, protected)
    history.append(0.5)
    recorder.save_snapshot(1)
    history += [0.25, {"worse": 1}]
    other: list[Any] = [7.0]
    transfer(protected, register(history=other))
    assert other == [0.5, 0.25, {"worse": 1}]
    recorder.rollback(1)
    assert history == [0.5]


def test_per_rank_list_is_rolled_back(tmp_path: Path) -> None:
    own: list[int] = []
    protected = Protected()
    protected.add_per_rank(own=own)
    recorder = recorder_of(tmp_path, protected)
    recorder.save_snapshot(0)
    own.append(1)
    recorder.rollback(0)
    assert own == []


def test_list_of_objects_is_registered_item_by_item() -> None:
    nets = [nn.Linear(1, 1), nn.Linear(1, 1)]
    protected = Protected()
    protected.add(nets=nets, dice=[(torch.Generator(),)])
    assert list(protected.modules) == ["nets[0]", "nets[1]"]
    assert list(protected.others) == ["dice[0][0]"]


class Log:
    """A dict whose nested objects the script also references directly."""

    def __init__(self) -> None:
        self.history: list[Any] = [1, [2]]
        self.inner = self.history[1]
        self.best = {"loss": 9.0}
        self.total = torch.zeros(2)
        self.recent: deque[int] = deque([1], maxlen=2)
        self.kinds = {"a"}
        self.histogram = numpy.zeros(3)
        self.log: dict[str, Any] = {
            "history": self.history,
            "pair": (self.best, 1),
            "total": self.total,
            "recent": self.recent,
            "kinds": self.kinds,
            "histogram": self.histogram,
        }

    def count(self) -> None:
        self.inner += [3, 4]
        self.history.append({"late": 1})
        self.best["loss"] = 1.0
        self.best["step"] = 5
        self.total += 1
        self.recent += [2, 3]
        self.kinds.add("b")
        self.histogram[1] += 1

    def assert_references_intact(self) -> None:
        """Assert that the script's references still point into the registered dict."""
        assert self.log["history"] is self.history
        assert self.history[1] is self.inner
        assert self.log["pair"][0] is self.best
        assert self.log["total"] is self.total
        assert self.log["recent"] is self.recent
        assert self.log["kinds"] is self.kinds
        assert self.log["histogram"] is self.histogram


def test_retry_restores_nested_counters_in_place(tmp_path: Path) -> None:
    mine = Log()
    protected = register(log=mine.log)
    recorder = recorder_of(tmp_path, protected)
    before = serialization.to_bytes(protected.values())
    recorder.save_snapshot(0)
    for _ in range(2):
        mine.count()
        recorder.rollback(0)
        mine.assert_references_intact()
        assert serialization.to_bytes(protected.values()) == before


def test_transfer_restores_nested_counters_in_place() -> None:
    mine, theirs = Log(), Log()
    mine.count()
    source, target = register(log=mine.log), register(log=theirs.log)
    transfer(source, target)
    theirs.assert_references_intact()
    assert theirs.inner == [2, 3, 4]
    assert serialization.to_bytes(target.values()) == serialization.to_bytes(source.values())


def test_transfer_and_retry_preserve_set_iteration_order(tmp_path: Path) -> None:
    # 11 collides with 3, so rebuilding the set in its iteration order gives a different order.
    mine, theirs, frozen = {0, 3}, {0, 3}, frozenset({0, 3, 11})
    mine.add(11)
    theirs.add(11)
    order = list(mine)
    assert list(set(order)) != order, "the test needs a set whose copy has a different order"
    source, target = register(log={"a": mine, "b": frozen}), register(log={"a": theirs, "b": frozen})
    transfer(source, target)
    assert list(theirs) == order
    recorder = recorder_of(tmp_path, source)
    recorder.save_snapshot(0)
    mine.add(4)
    recorder.rollback(0)
    assert list(mine) == order
    assert source.others["log"]["b"] is frozen


def test_retry_does_not_overwrite_objects_assigned_by_the_failed_step(tmp_path: Path) -> None:
    data, defaults = torch.ones(2), [1, 2]
    log = {"last": torch.zeros(2), "list": [0], "first": [5], "best": [6]}
    held = dict(log)
    protected = register(log=log)
    recorder = recorder_of(tmp_path, protected)
    recorder.save_snapshot(0)
    log["last"], log["list"], log["best"] = data, defaults, log["first"]
    del log["first"]
    recorder.rollback(0)
    assert data.tolist() == [1, 1]
    assert defaults == [1, 2]
    assert [log["first"], log["best"]] == [[5], [6]]
    assert all(log[name] is held[name] for name in held)


def test_aliased_list_is_split_only_if_the_restored_contents_differ() -> None:
    shared = [1]
    log = {"now": shared, "best": shared}
    protected = register(log=log)
    protected.load_values(protected.values())
    assert log["now"] is log["best"] is shared
    protected.load_values({"groups": {}, "others": {"log": {"now": [2], "best": [3]}}})
    assert log == {"now": [2], "best": [3]}


def test_restore_does_not_write_through_a_view() -> None:
    data = torch.ones(4, 2)
    log = {"last": data[0]}
    register(log=log).load_values({"groups": {}, "others": {"log": {"last": torch.zeros(2)}}})
    assert log["last"].tolist() == [0, 0]
    assert data.sum() == 8
