"""A view keeps sharing memory with its owner, or is reported by its variable."""

import ctypes
import dataclasses
import io
import mmap
import multiprocessing
import warnings

import numpy as np
import pytest
import torch

from keepstep.transparent.snapshot import Heap, decode
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.views import buffers
from keepstep.transparent.snapshot.views.placement import ViewPlacement
from tests.unit.transparent.snapshot.driver import InlineStorages
from tests.unit.transparent.snapshot.running import SCRIPTS, assert_restorable, record, write_script


class Tree(io.BytesIO):
    """Like a tree of scikit-learn, it is pickled as a view of its own memory."""

    def __reduce_ex__(self, protocol):
        return Tree, (np.frombuffer(self.getbuffer()),)


def new_heap(setup=None):
    heap = Heap(InlineStorages(), isolated=True)
    heap.capture((), setup)
    return heap


def omissions_of(**variables):
    snapshot = new_heap().capture((), variables)
    assert not snapshot.problems
    return snapshot.omissions


def native_result():
    """Return an array whose base is a capsule, like one from pybind11."""
    return np.from_dlpack(np.zeros(4))


@pytest.mark.extended
@pytest.mark.slow
def test_all_kinds_of_views_are_restored_with_their_sharing(tmp_path):
    assert_restorable(SCRIPTS / "views.py", tmp_path)


@pytest.mark.parametrize("convert", [np.asarray, torch.from_numpy, torch.from_dlpack])
class TestUnknownOwners:
    @staticmethod
    def assert_reported(owner, **variables):
        (omission,) = omissions_of(**variables)
        assert f"['view']: it shares memory with {owner}," in omission

    def test_a_view_of_a_pickled_object_is_reported(self, convert):
        file = io.BytesIO(bytes(16))
        self.assert_reported("a _io.BytesIO", file=file, view=convert(np.frombuffer(file.getbuffer())))

    def test_a_view_of_a_capsule_that_native_code_holds_is_reported(self, convert):
        values = native_result()
        _held = values.base
        self.assert_reported("native code", view=convert(values[1:]))

    def test_a_view_through_a_pointer_is_reported(self, convert):
        pointer = ctypes.cast(ctypes.create_string_buffer(16), ctypes.POINTER(ctypes.c_double))
        self.assert_reported("native code", view=convert(np.ctypeslib.as_array(pointer, (2,))))

    def test_a_view_of_shared_memory_is_reported(self, convert):
        for memory in (mmap.mmap(-1, 16), multiprocessing.RawArray("d", 2)):
            self.assert_reported("a file or another process", view=convert(np.frombuffer(memory)))

    def test_a_result_of_native_code_is_not_reported(self, convert):
        values = native_result()
        assert omissions_of(first=convert(values[:3]), second=convert(values[1:])) == ()


def test_a_read_only_view_is_reported_once_its_memory_has_changed():
    hidden = np.zeros(4)
    view = np.from_dlpack(hidden)
    view.flags.writeable = False
    heap = new_heap(view)
    assert not heap.capture((), view).omissions
    hidden += 1
    assert all(heap.capture((), view).omissions for _ in range(2))


def test_a_large_read_only_view_of_a_pickled_object_is_reported():
    owner = bytearray(17 << 20)
    state = [owner, np.frombuffer(memoryview(owner).toreadonly())]
    assert "[1]: it shares memory" in new_heap(state).capture((), state).omissions[0]


def test_views_in_the_pickled_state_of_their_owner_are_not_reported():
    assert omissions_of(tree=Tree(bytes(16))) == ()


def test_a_changing_view_that_a_pickled_extension_may_own_is_reported():
    state = [native_result()]
    heap = new_heap(state)
    for extensions in ([], [Tree(bytes(8))]):
        state += extensions
        assert not heap.capture((), state).omissions
        state[0] += 1
        assert len(heap.capture((), state).omissions) == len(extensions)


def test_a_batch_is_not_restored_into_the_constant_memory_of_an_earlier_one():
    data = bytes(range(8))
    with warnings.catch_warnings(action="ignore"):
        first, later = (torch.frombuffer(data, dtype=torch.uint8, count=4, offset=at) for at in (0, 4))
    image = decode(new_heap().capture((), later).pages)
    placement = ViewPlacement(image, new_heap(first).image(), {})
    assert not placement.is_reusable(id(later.untyped_storage()), first.untyped_storage())


def test_sharing_is_found_by_address_if_the_layout_of_storages_is_unknown(monkeypatch):
    monkeypatch.setattr(buffers, "_deleters", lambda with_numpy: None)
    values = np.zeros(4)
    snapshot = new_heap().capture((), (values, torch.from_numpy(values[1:])))
    values, tensor = new_heap().restore(decode(snapshot.pages), ())
    tensor += 1
    assert values.tolist() == [0, 1, 1, 1]


def test_a_view_in_an_older_snapshot_is_named_by_its_restore(monkeypatch):
    owner = bytearray(8)
    state = [owner, np.frombuffer(owner)]
    monkeypatch.setattr(Heap, "_roots", lambda heap, frames, extra: {"<extra>": extra, "state": state})
    heap = new_heap()
    image = heap.image()
    heap.restore(dataclasses.replace(image, header=image.header._replace(version=3, memory_maps=None)), ())
    assert heap.assumptions.unverified.startswith("state[1]: an earlier release")


def test_an_older_snapshot_keeps_the_read_only_memoryview_of_the_setup():
    view = memoryview(bytearray(8)).toreadonly()
    heap = new_heap(view)
    image = heap.image()
    table = image.table | {id(view): HeapNode("local", "builtins.memoryview", None, [], 1, None)}
    older = dataclasses.replace(image, header=image.header._replace(version=3, memory_maps=None), table=table)
    assert heap.obstacles(older) == []


@pytest.mark.extended
@pytest.mark.slow
def test_views_that_move_or_whose_owner_is_out_of_reach_are_restored(tmp_path):
    script = """
        import io, multiprocessing, string
        import numpy as np, torch
        string.native = np.zeros(2)  # stands for a global in C
        state = np.from_dlpack(string.native)
        unread = io.BytesIO(bytes(8))
        private = np.frombuffer(unread.getbuffer())
        shared = multiprocessing.RawArray("d", 2)
        counts = np.frombuffer(shared)
        rows, table = np.arange(12.0).reshape(6, 2), np.zeros(6, "f8,f8")
        history = [{"step": step} for step in range(1030)]
        for step in range(5):
            batch = None  # so that the next storage may get its address
            batch = torch.from_numpy(rows[step]) if step % 3 < 2 else torch.ones(2, dtype=torch.float64)
            history += [table[step], np.frombuffer(shared), *({"step": step} for _ in range(40))]
            commit()
            for values in (string.native, private, counts, batch, table["f0"]):
                values += 1
        report((state, private, list(shared), rows, history[1030::42], history[1031::42]))
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


@pytest.mark.extended
@pytest.mark.slow
def test_views_stay_shared_with_pools_that_are_written_only_after_the_restore(tmp_path):
    script = """
        import numpy as np, torch
        series = np.arange(1040.0)
        windows = [series[at : at + 4] for at in range(1030)]
        samples = [{"x": torch.zeros(4), "y": np.zeros(4)} for _ in range(1030)]
        for step in range(3):
            commit()
            if step == 0:
                row, labels = samples[7]["x"][1:], torch.from_numpy(samples[8]["y"])
            elif step == 1:
                tails = [(sample["x"][2:], sample["y"][2:]) for sample in samples]
        for values in (series, row, labels, *tails[7], *tails[9]):
            values += 1
        report((windows[3], samples[7:10], tails[7:10], row, labels))
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


@pytest.mark.slow
def test_a_large_list_of_views_of_a_pickled_object_is_reported(tmp_path):
    script = """
        import io, numpy as np
        file = io.BytesIO(bytes(8 * 2000))
        cells = list(np.frombuffer(file.getbuffer()).reshape(-1, 1))
        commit()
        report((file.tell(), len(cells)))
    """
    (omission,) = record(write_script(tmp_path, script), tmp_path)["problems"]
    assert omission.startswith("cells: it shares memory with a _io.BytesIO")
