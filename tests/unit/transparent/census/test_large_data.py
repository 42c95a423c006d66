"""A write to large data is seen by the next capture, or the restore names the data as assumed constant."""

import ast
import mmap
import os

import numpy
import pytest
import torch

from keepstep.transparent.snapshot.kinds.classify import reduce_record
from keepstep.transparent.snapshot.large_data import page_guards
from keepstep.transparent.snapshot.large_data.writes import RecordGuard
from keepstep.transparent.tensors.storages.embedding_tables import table_storages
from keepstep.transparent.tensors.storages.slots import Slots, StorageFlag
from tests.unit.transparent.snapshot.running import PYTHONS, assert_restorable, record, restore, write_script

WRITES = """
    import collections, dataclasses
    from keepstep.transparent.snapshot.kinds.classify import reduce_record
    from keepstep.transparent.snapshot.large_data.writes import RecordGuard
    class Plain:
        def __init__(self): self.x, self.ids = 1.5, [1]
    class Other: pass
    @dataclasses.dataclass(slots=True)
    class Slotted:
        x: float = 1.5
    class Rows(list): pass
    Pair = collections.namedtuple("Pair", "ids label")
    CASES = [
        ("{'x': 1.5}", "item['x'] = 2"),
        ("{'x': 1.5}", "item['y'] = item.pop('x')"),
        ("{'a': {'ids': [1, 2]}}", "item['a']['ids'][1] = 3"),
        ("[float('1.5')]", "item[0] += 1; item[0] += 1"),
        ("[1]", "item.extend(range(99))"),
        ("Rows([1])", "item[0] = 2"),
        ("Pair([1, 2], 0)", "item.ids.reverse()"),
        ("Plain()", "item.x = 2"),
        ("Plain()", "item.y = 2"),
        ("Plain()", "del item.x"),
        ("Plain()", "item.ids.append(2)"),
        ("Plain()", "item.__class__ = Other"),
        ("Plain()", "item.__dict__ = {}"),
        ("Slotted()", "item.x += 1; item.x += 1"),
        ("set(range(20))", "item.remove(3); item.add(131)"),
        ("collections.OrderedDict(a=1, b=2)", "item.move_to_end('a')"),
        ("collections.defaultdict(list)", "item['a']"),
    ]
    wrong = []
    for source, statement in CASES:
        names = dict(globals())
        exec(f"def make(): return {source}\\ndef write(item): {statement}", names)
        for _ in range(200): names["write"](names["make"]())  # specialized instructions take other paths
        items = [names["make"]() for _ in range(20)]
        guard = RecordGuard(items, reduce_record)
        read = list(map(repr, items))
        early = guard.has_fired()
        names["write"](items[7])
        if early or not guard.has_fired(): wrong.append((source, statement, early))
    report(wrong)
"""


@pytest.mark.slow
@pytest.mark.parametrize("python", PYTHONS)
def test_guard_fires_for_every_kind_of_write_and_for_no_read(tmp_path, python):
    assert record(write_script(tmp_path, WRITES), tmp_path, python)["outcome"] == "[]"


@pytest.mark.parametrize(
    "write",
    [
        lambda tensor, values: tensor.data.__setitem__(4, 1),
        lambda tensor, values: tensor.unsqueeze_(0),
        lambda tensor, values: setattr(tensor, "data", torch.ones(5)),
        lambda tensor, values: values.__setitem__((1, 2), 1),
    ],
)
def test_guard_fires_for_writes_to_tensors_and_arrays_in_records(write):
    items = [(torch.zeros(5), numpy.zeros((2, 4))) for _ in range(20)]
    guard = RecordGuard(items, reduce_record)
    assert not guard.has_fired()
    write(*items[7])
    assert guard.has_fired()


@pytest.mark.slow
def test_restore_has_a_change_to_guarded_data_and_names_data_that_was_not_checked(tmp_path):
    script = write_script(
        tmp_path,
        """
        guarded = [{"skip": False} for _ in range(5000)]
        unguarded = [{"raw": bytearray(8000)} for _ in range(2000)]
        for step in range(6):
            if step == 5: guarded[4777]["skip"] = True
            commit()
            if step == 5: break
        report((guarded[4777], len(unguarded), heap.assumptions.constant, heap.assumptions.unverified[:15]))
        """,
    )
    record(script, tmp_path)
    for early in sorted(tmp_path.glob("*.pages"))[:-1]:
        early.unlink()
    (report,) = restore(script, tmp_path)
    assert ast.literal_eval(report["outcome"]) == ({"skip": True}, 2000, ("unguarded",), "unguarded could")


@pytest.mark.extended
@pytest.mark.slow
def test_few_changed_records_are_restored_without_walking_the_others(tmp_path):
    script = """
        import random
        class Sample:
            def __init__(self, i): self.path, self.tags = f"{i:0200}", []
        unstored = [Sample(i) for i in range(20_000)]
        pairs = [([i], f"{i:0200}") for i in range(3000)]
        busy = [{"seen": 0, "path": f"{i:0200}"} for i in range(1500)]
        favourite, shuffled = unstored[7001], list(pairs)
        for step in range(7):
            if step in (2, 4): unstored[3500 * step].tags.append(step)
            if step == 3: pairs[2222][0].append(1); random.Random(0).shuffle(shuffled)
            if step == 5: favourite.path = "moved"; pairs[2222][0].append(2)
            busy[step * 200]["seen"] += 1
            commit()
        assert len(heap.image().table) < 5000
        report((
            [(i, sample.tags) for i, sample in enumerate(unstored) if sample.tags], unstored[7001].path,
            pairs[2222][0], [i for i, pair in enumerate(shuffled) if pair is pairs[2222]],
            [i for i, sample in enumerate(busy) if sample["seen"]],
        ))
    """
    assert_restorable(write_script(tmp_path, script), tmp_path)


def capture(slots, *tensors):
    slots.begin()
    entries = [slots.reach(tensor.untyped_storage(), tensor) for tensor in tensors]
    slots.start_reading()
    slots.finish_reading(())
    slots.end()
    return [(entry.fingerprint, bool(entry.flags & StorageFlag.ASSUMED)) for entry in entries]


def settled(*tensors):
    slots = Slots()
    return slots, [capture(slots, *tensors) for _ in range(5)][-1]


needs_page_guards = pytest.mark.skipif(
    page_guards._descriptors(os.getpid()) is None, reason="needs Linux 6.7, without a seccomp filter"
)


@needs_page_guards
@pytest.mark.parametrize("index", [1, 3_777_777, -2])
def test_write_to_a_large_array_is_seen_by_the_next_capture_of_all_its_tensors(index):
    values = numpy.zeros(1 << 22, numpy.float32)
    tensors = [torch.from_numpy(values), torch.from_numpy(values[1:])]
    slots, before = settled(*tensors)
    assert not any(assumed for _, assumed in before)
    values[index] = 1
    assert all(new[0] != old[0] for new, old in zip(capture(slots, *tensors), before, strict=True))


def test_late_write_to_an_embedding_table_is_seen_without_a_version_counter(monkeypatch):
    monkeypatch.setattr(page_guards, "_descriptors", lambda pid: None)  # as on a GPU
    table = torch.zeros(1 << 22)
    table_storages.add(table.untyped_storage())
    slots, before = settled(table)
    table.data[777] = 1
    ((fingerprint, is_assumed),) = capture(slots, table)
    assert fingerprint != before[0][0] and not is_assumed


def test_memory_that_another_process_can_write_is_assumed_constant():
    shared = torch.frombuffer(mmap.mmap(-1, 16 << 20), dtype=torch.uint8)
    assert settled(shared)[1][0][1]


def test_without_page_guards_the_arrays_of_many_environments_are_read(monkeypatch):
    monkeypatch.setattr(page_guards, "_descriptors", lambda pid: None)
    screens = [torch.from_numpy(numpy.zeros((210, 160, 3), numpy.uint8)) for _ in range(128)]
    slots, _ = settled(*screens)
    assert not slots.assumed_arrays


def test_without_page_guards_small_arrays_are_read_and_large_ones_assumed_constant(monkeypatch):
    monkeypatch.setattr(page_guards, "_descriptors", lambda pid: None)
    arrays = [numpy.zeros(3 << 20, numpy.uint8), numpy.zeros(16 << 20, numpy.uint8)]
    tensors = list(map(torch.from_numpy, arrays))
    slots, before = settled(*tensors)
    assert [assumed for _, assumed in before] == [False, True]
    arrays[0][777] = 1
    assert capture(slots, *tensors)[0][0] != before[0][0]
