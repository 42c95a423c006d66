"""What an object refers to is captured, or is named as an omission."""

import contextvars
import datetime
import hashlib
import io
import logging

import pytest

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot import Heap, SnapshotRule, decode, register_rule
from keepstep.transparent.snapshot.kinds import graphs, referents
from tests.unit.transparent.snapshot.driver import InlineStorages
from tests.unit.transparent.snapshot.running import PYTHONS, SCRIPTS, assert_restorable, record, write_script


def new_heap():
    return Heap(InlineStorages(), isolated=True)


@pytest.mark.slow
@pytest.mark.parametrize("python", PYTHONS)
def test_state_behind_native_fields_and_descriptors_is_restored(tmp_path, python):
    assert_restorable(SCRIPTS / "hidden.py", tmp_path, python)


@pytest.mark.extended
@pytest.mark.slow
def test_hooks_on_tensors_and_autograd_nodes_are_restored(tmp_path):
    assert_restorable(SCRIPTS / "hooks.py", tmp_path)


@pytest.fixture
def unknown_fields(monkeypatch):
    """Forget the fields in C that Keepstep knows of, as if a new release of Python or torch had added them."""
    monkeypatch.setattr(referents, "_native_fields", lambda base: {})
    referents._plan.cache_clear()
    yield
    referents._plan.cache_clear()


@pytest.mark.usefixtures("unknown_fields")
def test_an_unknown_field_of_a_context_variable_is_found():
    variable = contextvars.ContextVar("settings", default={"weight": 1.0})  # noqa: B039
    (omission,) = new_heap().capture((), [variable]).omissions
    assert omission == "<extra>[0]: this _contextvars.ContextVar is captured without its builtins.dict"


@pytest.mark.usefixtures("unknown_fields")
def test_an_unknown_field_of_a_tensor_is_found_when_it_is_set():
    import torch

    heap, tensors = new_heap(), [torch.ones(2, requires_grad=True)]
    assert [heap.capture((), tensors).omissions for _ in range(3)] == [()] * 3
    tensors[0].register_post_accumulate_grad_hook(print)
    (omission,) = heap.capture((), tensors).omissions
    assert omission == "<extra>[0]: this torch.Tensor is captured without its collections.OrderedDict"


class Stream:
    def __init__(self):
        self.position, self.buffered = 0, []


class StreamRule(SnapshotRule):
    def capture(self, obj):
        return obj.position

    def restore(self, obj, state):
        obj.position = state


def test_a_restore_knows_what_a_rule_has_left_out():
    register_rule(Stream, StreamRule())
    stream = Stream()
    stream.added_by_the_script = [1]
    heap = new_heap()
    restored = heap.restore(decode(new_heap().capture((), {"stream": stream}).pages), ())["stream"]
    assert restored.added_by_the_script == [1]
    assert heap.assumptions.unverified == (
        f"<extra>['stream']: this {__name__}.Stream is captured without its attribute buffered"
    )


def test_an_uncopyable_attribute_of_an_object_with_a_rule_is_an_omission_and_no_problem(monkeypatch):
    logger = logging.getLogger(__name__)
    monkeypatch.setattr(logger, "digest", digest := hashlib.sha256(), raising=False)
    snapshot = new_heap().capture((), [logger])
    assert not snapshot.problems
    assert snapshot.omissions[0].startswith("<extra>[0]: its digest is left out, because the state of this")
    assert new_heap().restore(decode(snapshot.pages), ())[0].digest is digest


def test_referents_are_checked_once_for_objects_of_one_shape(monkeypatch):
    checked, unaccounted = [], referents.unaccounted
    monkeypatch.setattr(referents, "unaccounted", lambda *given: checked.append(0) or unaccounted(*given))
    heap = new_heap()
    for _ in range(5):
        heap.capture((), [iter([1]) for _ in range(50)])
    assert len(checked) == 1


def test_a_graph_that_is_too_large_to_follow_is_an_omission(monkeypatch):
    import torch

    monkeypatch.setattr(graphs, "_MAX_NODES", 10)
    total = sum([torch.ones(1, requires_grad=True)] * 20)
    (omission,) = new_heap().capture((), {"total": total}).omissions
    assert omission.startswith("<extra>['total']: its autograd graph has more than")


@pytest.mark.extended
@pytest.mark.slow
def test_a_large_set_keeps_its_order():
    items = set(range(0, 8 * 700_000, 8))
    for item in range(0, 8 * 430_000, 8):
        items.remove(item)
    heap = new_heap()
    heap.capture((), None)
    assert list(new_heap().restore(decode(heap.capture((), items).pages), ())) == list(items)


def test_the_set_table_of_release_0_2_is_read():
    shrunk, clone = set(range(40)), {33, 7}
    for item in set(range(40)) - clone:
        shrunk.remove(item)
    slots = cpython._set_slots(shrunk)
    cpython.write_set_table(clone, list(shrunk), (0, bytes(map(bool, slots[::2])), slots[1::2].tobytes()))
    assert list(clone) == [7, 33]


@pytest.mark.slow
def test_a_capture_leaves_no_cyclic_garbage(tmp_path):
    script = """
        import gc, hashlib, itertools, string
        import numpy as np, torch
        from keepstep.transparent.snapshot import Heap
        model, data = torch.nn.Linear(2, 2), [{"id": i} for i in range(2000)]
        lines, cycle, string.table = open(__file__), itertools.cycle([1, 2]), {}
        def train(steps):
            for step in range(steps):
                loss, batch, unread = model(torch.ones(2)).sum(), np.zeros(1000 + step), [hashlib.sha256()]
                commit()
                heap.why_not_adoptable("string", "table")
                Heap(heap._storages, isolated=True).capture((), [data[0], cycle])
                loss.backward(), batch.sum(), next(cycle), lines.read(1)
        train(3)
        gc.collect()
        gc.disable()
        train(20)
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        report([type(obj).__name__ for obj in gc.garbage][:50])
    """
    assert record(write_script(tmp_path, script), tmp_path)["outcome"] == "[]"


def test_operators_in_a_set_are_restored_by_name():
    import torch

    operators = {torch.ops.aten.mm.default, torch.ops.aten.add, torch.ops.higher_order.cond}
    snapshot, heap = new_heap().capture((), [operators]), new_heap()
    assert not (snapshot.omissions or snapshot.problems or snapshot.native)
    heap.capture((), [set()])
    assert heap.restore(decode(snapshot.pages), ()) == [operators]


def test_value_that_cannot_be_pickled_is_an_omission():
    class Zone(datetime.tzinfo):
        pass

    (omission,) = new_heap().capture((), [datetime.time(tzinfo=Zone())]).omissions
    assert "this datetime.time cannot be read" in omission


def test_input_that_was_read_ahead_is_an_omission(monkeypatch):
    lines = io.TextIOWrapper(io.BytesIO(b"first\nsecond\n"), "utf-8")
    monkeypatch.setattr("sys.__stdin__", lines)
    assert not new_heap().capture((), [lines]).omissions
    next(lines)
    assert "standard input" in new_heap().capture((), [lines]).omissions[0]
