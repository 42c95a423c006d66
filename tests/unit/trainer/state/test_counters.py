"""The script's own counters: a redo, and a state received, change the very objects that the script holds."""

from __future__ import annotations

from collections import deque
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch
from torch import nn

from keepstep.errors import UsageError
from keepstep.trainer.rank_state.recorder import Recorder
from keepstep.trainer.runtime.checks import Checks
from keepstep.trainer.state import serialization
from keepstep.trainer.state.registry import Protected
from keepstep.wire.shared_memory import Page


def recorder_of(folder: Path, protected: Protected) -> Recorder:
    page = Page.create(str(folder / "page"), 0, 1 << 20)
    return Recorder(page, protected, 1 << 16, Checks(0, lambda event: None, lambda text: None))


def protecting(**objects: Any) -> Protected:
    protected = Protected()
    protected.add(**objects)
    protected.check()
    return protected


def moved(source: Protected, target: Protected) -> None:
    """What a replacement receives."""
    target.ensure(source.spec())
    for name, tensor in source.tensors().items():
        target.tensors()[name].copy_(tensor)
    target.load_values(serialization.from_bytes(serialization.to_bytes(source.values())))


def test_a_bare_tensor_counts_a_step_that_is_served_again_once(tmp_path: Path) -> None:
    total, loss = torch.zeros(1), torch.tensor(3.0, requires_grad=True)
    recorder = recorder_of(tmp_path, protecting(total=total))
    recorder.remember(0)
    for _ in range(2):  # two failures in one step
        total += loss  # nobody remembers to detach it
        recorder.put_back(0)
        assert total == 0
    total += 3
    other = torch.zeros(1)
    moved(protecting(total=total), protecting(total=other))
    assert other == 3


def test_a_bare_tensor_is_offered_as_it_was_when_it_was_offered() -> None:
    total = torch.ones(1)
    protected = protecting(total=total)
    offered, tensors = protected.values(), protected.tensors()
    total += 1
    assert offered["others"]["total"] == 1
    assert not tensors, "these are read while the step goes on"


def test_a_bare_weight_moves_with_the_weights_and_is_not_copied_at_every_step() -> None:
    weight = torch.zeros(2, requires_grad=True)
    protected = protecting(weight=weight, optimizer=torch.optim.SGD([weight], lr=0.1))
    assert len(protected.tensors()) == 1
    assert "weight" not in protected.values()["others"]


def test_a_bare_tensor_too_large_for_every_step_is_refused_by_name() -> None:
    with pytest.raises(UsageError, match=r"average holds 20 MiB of tensors.*buffers"):
        protecting(average=torch.zeros(5 << 20))


def test_a_bare_list_grows_at_the_replacement_and_shrinks_with_a_redo(tmp_path: Path) -> None:
    history: list[Any] = []
    protected = protecting(history=history)
    recorder = recorder_of(tmp_path, protected)
    history.append(0.5)
    recorder.remember(1)
    history += [0.25, {"worse": 1}]
    other: list[Any] = [7.0]
    moved(protected, protecting(history=other))
    assert other == [0.5, 0.25, {"worse": 1}]
    recorder.put_back(1)
    assert history == [0.5]


def test_a_list_per_rank_is_kept_like_a_dict(tmp_path: Path) -> None:
    own: list[int] = []
    protected = Protected()
    protected.add_per_rank(own=own)
    recorder = recorder_of(tmp_path, protected)
    recorder.remember(0)
    own.append(1)
    recorder.put_back(0)
    assert own == []


def test_lists_of_objects_are_protected_one_by_one() -> None:
    nets = [nn.Linear(1, 1), nn.Linear(1, 1)]
    protected = Protected()
    protected.add(nets=nets, dice=[(torch.Generator(),)])
    assert list(protected.modules) == ["nets[0]", "nets[1]"]
    assert list(protected.others) == ["dice[0][0]"]


class Log:
    """A dict whose inner objects the script also holds by names of its own."""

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

    def assert_whole(self) -> None:
        """The script's own names still lead to what is protected."""
        assert self.log["history"] is self.history
        assert self.history[1] is self.inner
        assert self.log["pair"][0] is self.best
        assert self.log["total"] is self.total
        assert self.log["recent"] is self.recent
        assert self.log["kinds"] is self.kinds
        assert self.log["histogram"] is self.histogram


def test_nested_counters_are_put_back_into_the_objects_that_the_script_holds(tmp_path: Path) -> None:
    mine = Log()
    protected = protecting(log=mine.log)
    recorder = recorder_of(tmp_path, protected)
    before = serialization.to_bytes(protected.values())
    recorder.remember(0)
    for _ in range(2):
        mine.count()
        recorder.put_back(0)
        mine.assert_whole()
        assert serialization.to_bytes(protected.values()) == before


def test_nested_counters_are_received_into_the_objects_that_the_script_holds() -> None:
    mine, theirs = Log(), Log()
    mine.count()
    source, target = protecting(log=mine.log), protecting(log=theirs.log)
    moved(source, target)
    theirs.assert_whole()
    assert theirs.inner == [2, 3, 4]
    assert serialization.to_bytes(target.values()) == serialization.to_bytes(source.values())


def test_a_set_that_is_received_or_put_back_is_walked_through_as_before(tmp_path: Path) -> None:
    # By 11 the 3 was moved on. Filled anew in the order in which it is walked through, the set has another.
    mine, theirs, frozen = {0, 3}, {0, 3}, frozenset({0, 3, 11})
    mine.add(11)
    theirs.add(11)
    order = list(mine)
    assert list(set(order)) != order, "nothing that could go wrong"
    source, target = protecting(log={"a": mine, "b": frozen}), protecting(log={"a": theirs, "b": frozen})
    moved(source, target)
    assert list(theirs) == order
    recorder = recorder_of(tmp_path, source)
    recorder.remember(0)
    mine.add(4)
    recorder.put_back(0)
    assert list(mine) == order
    assert source.others["log"]["b"] is frozen


def test_a_redo_writes_into_nothing_that_the_lost_step_has_put_into_a_dict(tmp_path: Path) -> None:
    data, defaults = torch.ones(2), [1, 2]
    log = {"last": torch.zeros(2), "list": [0], "first": [5], "best": [6]}
    held = dict(log)
    protected = protecting(log=log)
    recorder = recorder_of(tmp_path, protected)
    recorder.remember(0)
    log["last"], log["list"], log["best"] = data, defaults, log["first"]
    del log["first"]
    recorder.put_back(0)
    assert data.tolist() == [1, 1]
    assert defaults == [1, 2]
    assert [log["first"], log["best"]] == [[5], [6]]
    assert all(log[name] is held[name] for name in held)


def test_one_list_under_two_names_stays_one_and_takes_two_contents_as_two() -> None:
    shared = [1]
    log = {"now": shared, "best": shared}
    protected = protecting(log=log)
    protected.load_values(protected.values())
    assert log["now"] is log["best"] is shared
    protected.load_values({"groups": {}, "others": {"log": {"now": [2], "best": [3]}}})
    assert log == {"now": [2], "best": [3]}


def test_a_view_into_other_data_is_not_written_over() -> None:
    data = torch.ones(4, 2)
    log = {"last": data[0]}
    protecting(log=log).load_values({"groups": {}, "others": {"log": {"last": torch.zeros(2)}}})
    assert log["last"].tolist() == [0, 0]
    assert data.sum() == 8
