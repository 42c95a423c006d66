"""Admission, eviction and cleanup in the mirror store."""

from types import SimpleNamespace

import pytest

from keepstep.agent.mirrors.store import MirrorStore, RejectedError
from keepstep.system.host_memory import HostMemory
from keepstep.wire.mirrors import MirrorEntry

MIB, GIB = 1 << 20, 1 << 30


@pytest.fixture
def host():
    return SimpleNamespace(available_bytes=20 * GIB)


@pytest.fixture
def store(host):
    """A store on a host with a headroom of 4 GiB."""
    return MirrorStore(lambda: HostMemory(host.available_bytes, 40 * GIB))


def writer(store, rank, reserve_bytes=GIB, *, worker=0, generation=0):
    handle = store.open(rank, worker, generation)
    store.begin_writing(handle, worker, reserve_bytes)
    return handle


def put(store, handle, key="key", size_bytes=MIB, step=1):
    value = store.allocate(handle, MirrorEntry(key=key, size_bytes=size_bytes, step=step))
    store.commit(handle, value, ())
    return value


def test_admission_counts_reservations_that_are_not_filled_yet(store):
    writer(store, 0, 10 * GIB)
    with pytest.raises(RejectedError, match="host memory") as caught:
        writer(store, 1, 7 * GIB)
    assert caught.value.refused
    writer(store, 1, 6 * GIB)
    writer(store, 0, 10 * GIB, worker=1, generation=1)  # a successor takes the reservation over


def test_configured_limit_covers_all_mirrors(store):
    store.limit_bytes = 3 * GIB
    writer(store, 0, 2 * GIB)
    with pytest.raises(RejectedError, match="--mirror-memory"):
        writer(store, 1, 2 * GIB)


def test_reservation_is_not_filled_after_the_memory_has_gone(store, host):
    handle = writer(store, 0)
    host.available_bytes = 2 * GIB
    with pytest.raises(RejectedError, match="is left"):
        put(store, handle)
    assert store.usage() == {0: (0, 0)}


def test_free_memory_serves_entries_of_other_sizes(store):
    handle = writer(store, 0, 9 * MIB)
    put(store, handle, size_bytes=8 * MIB)
    store.commit(handle, None, ["key"])
    for number in range(8):
        put(store, handle, str(number))
    assert store.usage()[0][1] <= 9 * MIB + 8192


def test_memory_of_an_entry_is_not_reused_during_its_download(store):
    handle = writer(store, 0)
    first = put(store, handle)
    next(first.views())[0] = 1
    store.pin(store.open(0, 1, None), "key", first.entry.serial)
    for _ in range(3):
        next(put(store, handle).views())[0] = 2
    assert next(first.views())[0] == 1


def test_memory_pressure_evicts_a_failed_ranks_only_copy_last(store, host):
    handles = [writer(store, rank) for rank in range(3)]
    for rank, handle in enumerate(handles):
        put(store, handle, size_bytes=(rank + 1) * MIB)
    store.close(handles[2])
    left = []
    for available_gib in (2.1, 1.9, 1.9, 1.9, 0.9):
        host.available_bytes = int(available_gib * GIB)
        store.sweep({0, 1, 2}, 0)
        left.append(sorted(store.usage()))
    assert left == [[0, 1, 2], [0, 2], [2], [2], []]


def test_unassigned_mirror_is_freed_once_it_is_unused_and_left_behind(store):
    handles = [writer(store, rank) for rank in range(3)]
    for handle in handles:
        put(store, handle, step=10)
    store.close(handles[0])
    store.close(handles[1])
    store.sweep({0}, 11)
    assert sorted(store.usage()) == [0, 1, 2]
    store.sweep({0}, 12)
    assert sorted(store.usage()) == [0, 2]


def test_restart_drops_earlier_entries_even_if_it_is_announced_late(store):
    old = writer(store, 0)
    put(store, old, "old")
    put(store, writer(store, 1), "old")
    put(store, writer(store, 1, worker=7, generation=3), "new")
    store.expire(3)
    assert not store.holds(0) and [entry.key for entry in store.open(1, 8, None).entries] == ["new"]
    for late in (lambda: put(store, old), lambda: writer(store, 0)):
        with pytest.raises(RejectedError, match="restarted in generation 3"):
            late()


def test_late_copy_of_an_entry_does_not_undo_its_deletion(store):
    handle = writer(store, 0)
    late = store.allocate(store.join(0, 0, handle.number), MirrorEntry(key="key", size_bytes=1, step=1))
    store.commit(handle, None, ["key"], ticket=2)
    with pytest.raises(RejectedError, match="another connection"):
        store.commit(handle, late, (), ticket=1, ordered=False)


def test_connection_of_an_earlier_writer_cannot_join(store):
    earlier = writer(store, 0)
    writer(store, 0)
    with pytest.raises(RejectedError, match="no longer writes"):
        store.join(0, 0, earlier.number)


def test_sweeps_are_more_frequent_while_a_mirror_holds_scarce_memory(store, host):
    idle_interval_s = store.sweep_interval_s
    put(store, writer(store, 0))
    host.available_bytes = 3 * GIB
    assert store.sweep({0}, 0) == []
    assert store.sweep_interval_s < idle_interval_s
    store.clear()
    assert store.sweep_interval_s == idle_interval_s
