"""Containers that the script appends to: their cost, and what becomes of changes to their old entries."""

import collections
import copy
import dataclasses
import random

import numpy as np
import pytest
import torch

from keepstep.transparent.drill.observable import observable_differences
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot import Heap
from keepstep.transparent.snapshot.assumptions import assumptions_of
from keepstep.transparent.snapshot.large_data import bulk, histories
from keepstep.transparent.snapshot.walker import HeapWalker
from tests.support.work import work_done
from tests.unit.transparent.snapshot.driver import InlineStorages
from tests.unit.transparent.snapshot.running import SCRIPTS, assert_restorable


@dataclasses.dataclass(slots=True)
class Result:
    loss: float


SHAPES = {
    "dicts": (list, lambda step: {"step": step, "loss": step / 7}),
    "floats": (list, lambda step: step / 7),
    "tuples": (list, lambda step: (step, step / 7)),
    "instances": (list, lambda step: Result(np.float32(step))),
    "deque": (collections.deque, lambda step: [step]),
    "floats by step": (dict, lambda step: step / 7),
    "dicts by step": (dict, lambda step: {"loss": step / 7}),
}
EDITS = {
    "field": lambda log: log[5].update(loss=-1.0),
    "item": lambda log: log.__setitem__(5, {"loss": -1.0}),
}
SHIFTS = {
    "sort": lambda log: log.sort(key=lambda entry: -entry["loss"]),
    "cut the start": lambda log: log.pop(0),
    "cut the end": lambda log: log.__delitem__(slice(1050, None)),
    "insert": lambda log: log.insert(3, {"loss": 0.5}),
}


def new_heap():
    """Return a heap that has pools and histories, but no other root than the value that it is given."""
    heap = Heap(InlineStorages(), isolated=True)
    heap._walker = HeapWalker(InlineStorages(), isolated=False)
    return heap


class Run:
    def __init__(self, shape="dicts", entries=1200):
        make_log, self.make_entry = SHAPES[shape]
        self.log = make_log()
        self.variables = {"log": self.log}
        self.heap = new_heap()
        self.steps = 0
        self.step(1024)
        self.step(entries - 1024)

    def step(self, entries=1):
        for step in range(self.steps, self.steps + entries):
            if isinstance(self.log, dict):
                self.log[step] = self.make_entry(step)
            else:
                self.log.append(self.make_entry(step))
        self.steps += entries
        assert not self.heap.capture([], self.variables).problems

    def restored(self):
        return new_heap().restore(self.heap.image(), [])

    def assumptions(self):
        return assumptions_of(self.heap.image(), lambda _: False, "")

    def is_history(self):
        return self.heap._walker.kind_at(self.log) == "history"


@pytest.fixture
def too_long(monkeypatch):
    """Make every history one that is too long to be checked at every step."""
    monkeypatch.setattr(bulk, "_HISTORY_CHECK_S", 0.0)
    monkeypatch.setattr(bulk, "_CHECK_SHARE", 0.0)
    monkeypatch.setattr(histories, "_CREDIT_S", 1e-9)


@pytest.mark.parametrize("shape", SHAPES)
def test_work_of_a_step_does_not_grow_with_the_history(shape, too_long):
    short, long = (work_done(Run(shape, entries + 100).step) for entries in (1024, 16_384))
    assert long < 1.2 * short


@pytest.mark.parametrize("shape", SHAPES)
def test_history_is_restored_without_assumptions(shape):
    run = Run(shape)
    run.step()
    assert run.is_history() and repr(run.restored()) == repr(run.variables)
    assert run.assumptions().constant == ()


@pytest.mark.parametrize("shape", ["dicts", "dicts by step"])
@pytest.mark.parametrize("edit", EDITS)
def test_edit_of_an_old_entry_is_in_the_next_snapshot(shape, edit):
    run = Run(shape)
    run.step()
    EDITS[edit](run.log)
    run.step()
    assert run.restored() == run.variables and run.heap.scan_all() == []


@pytest.mark.parametrize("shift", SHIFTS)
def test_shift_of_a_long_history_is_in_the_next_snapshot(shift, too_long):
    run = Run()
    run.step()
    SHIFTS[shift](run.log)
    run.step()
    assert run.restored() == run.variables


def test_long_history_is_named_as_an_assumption(too_long):
    run = Run()
    run.step()
    assert run.assumptions().constant == ("the old entries of <extra>['log']",)
    assert "only appends" in run.assumptions().unverified


@pytest.mark.parametrize("edit", EDITS)
def test_scan_finds_a_missed_edit_and_no_later_one_is_missed(edit, too_long):
    run = Run()
    EDITS[edit](run.log)
    run.step()
    assert run.heap.scan_all() == ["<extra>['log']"]
    run.step()
    run.log[6]["loss"] = -2.0
    run.step()
    assert run.restored() == run.variables and run.assumptions().constant == ()


def test_allowance_for_checking_a_history_has_hysteresis(monkeypatch):
    data = Run().heap._walker.capture.bulk
    monkeypatch.setattr(data, "_step_s", lambda: 100.0)
    [history] = data.histories.tracked.values()
    checked = []
    for cost_s in (0.9, 1.1, 1.3, 1.1, 0.9):
        history.cost_s = cost_s
        data.check_some()
        checked.append(not data.unchecked())
    assert checked == [True, True, False, False, True]


def test_long_history_is_checked_now_and_then(too_long, monkeypatch):
    monkeypatch.setattr(histories, "_CREDIT_S", 1e-6)
    run = Run()
    EDITS["field"](run.log)
    for _ in range(10):
        run.step()
    assert run.restored() == run.variables


def test_old_entry_that_a_variable_holds_stays_one_object(too_long):
    run = Run()
    run.variables["best"] = run.log[7]
    run.step()
    restored = run.restored()
    assert restored["best"] is restored["log"][7]


def test_rare_tensor_in_a_history_is_walked():
    run = Run()
    run.log.append({"norm": torch.zeros(1)})
    run.step(200)
    run.log[1200]["norm"].add_(1)
    run.step()
    assert run.is_history() and run.restored()["log"][1200]["norm"].item() == 1


def test_sliding_window_is_given_up():
    run = Run("floats")
    for _ in range(6):
        run.log.pop(0)
        run.step()
    assert not run.is_history() and run.restored() == run.variables


@pytest.mark.parametrize("shape", SHAPES)
def test_drill_sees_no_difference_between_sealed_and_walked_entries(shape):
    run, walked = Run(shape), new_heap()
    variables = copy.deepcopy(run.variables)
    walked._walker.capture.bulk.exact.add(id(variables["log"]))
    walked.capture([], variables)
    assert observable_differences(run.heap.image(), walked.image()) == []


def test_drill_names_a_sealed_entry_that_differs():
    left, right = Run(), Run()
    right.log[1030]["step"] = 0
    right.step(0)
    (found,) = observable_differences(left.heap.image(), right.heap.image())
    assert found.path == "<extra>['log'][1030]['step']"


@pytest.mark.parametrize("make_key", [int, str])
def test_entries_of_a_dict_are_read_from_its_memory(make_key):
    values = {make_key(step): step / 7 for step in range(1000)}
    items = [item for pair in values.items() for item in pair]
    assert cpython.are_entries_of(cpython.dict_entries(values, 10, 20), items[20:60])
    assert cpython.dict_entries(values, 990, 20) is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_random_changes_survive_a_chain_of_restores(seed):
    rng, run = random.Random(seed), Run()
    changes = [
        *EDITS.values(),
        *SHIFTS.values(),
        lambda log: run.variables.update(held=rng.sample(log, 3)),
        lambda log: run.variables.update(held=list(log)),
        lambda log: log.append(rng.choice(log)),
        lambda log: rng.choice(log).update(other=rng.choice(log)),
    ]

    def outline(variables):
        numbers = {}
        entries = [*variables["log"], *variables.get("held", ())]
        entries += [entry["other"] for entry in entries if "other" in entry]
        return [(numbers.setdefault(id(entry), len(numbers)), entry["loss"]) for entry in entries]

    for _ in range(12):
        rng.choice(changes)(run.log)
        run.step(rng.choice([0, 1, 70]))
        heap = new_heap()
        restored = heap.restore(run.heap.image(), [])
        assert outline(restored) == outline(run.variables)
        if rng.random() < 0.5:
            run.heap, run.variables, run.log = heap, restored, restored["log"]


@pytest.mark.extended
@pytest.mark.slow
def test_script_with_histories_continues_from_every_snapshot(tmp_path):
    assert_restorable(SCRIPTS / "histories.py", tmp_path)
