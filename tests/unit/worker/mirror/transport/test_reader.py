"""The ways in which entries leave a mirror: mapped from the node's own agent, or over TCP."""

import contextlib
import dataclasses
import multiprocessing
import os
import signal
import threading
import types
from pathlib import Path

import pytest

from keepstep.wire.memory import mirror_memory
from keepstep.wire.mirrors import MAX_MAPPED_ENTRIES, MirrorExtent
from keepstep.worker.mirror.transport import reader as reader_module
from keepstep.worker.mirror.transport.client import MirrorError
from keepstep.worker.mirror.transport.reader import MAPPED_AHEAD, EntryPipeline
from keepstep.worker.process.counters import COUNTERS
from keepstep.worker.tensors.buffers import memory_of
from tests.support.mirrors import mirror_nodes, socket_traffic
from tests.support.waiting import wait_until
from tests.unit.worker.mirror.transport.test_client import MIB, WAIT_S, put
from tests.unit.worker.mirror.transport.test_writer import deny, filled, writing

ENTRIES = {str(number): filled(number, 100 if number == 7 else MIB + number) for number in range(1, 9)}
on_both_paths = pytest.mark.parametrize("own", ["a", "b"], ids=["local", "remote"])


@pytest.fixture
def own():
    return "a"


@pytest.fixture
def nodes(own):
    with mirror_nodes("a", own=own) as started:
        yield started


@pytest.fixture
def writer(nodes):
    with writing(nodes) as opened:
        assert all(put(opened, key, data) for key, data in ENTRIES.items())
        yield opened


def reading(nodes):
    return contextlib.closing(nodes.client(9).readers(["a"], 1, None)[0])


@pytest.fixture
def reader(nodes, writer):
    with reading(nodes) as opened:
        yield opened


def read_each(reader, keys=tuple(ENTRIES), before_copy=lambda entry: None):
    copies = []

    def use(entry):
        before_copy(entry)
        copies.append(bytes(memory_of(entry)))

    EntryPipeline(reader).read_each(keys, use)
    return dict(zip(keys, copies, strict=True))


def pinned(nodes):
    return [key for key, value in nodes.stores["a"]._mirrors[1].values.items() if value.users > 1]


def read_only_mappings():
    lines = Path("/proc/self/maps").read_text().splitlines()
    return {int(line.split("-")[0], 16) for line in lines if "keepstep-mirror" in line and " r--s " in line}


@on_both_paths
def test_only_remote_entries_pass_through_a_socket(nodes, reader, own):
    with socket_traffic() as sizes:
        assert read_each(reader) == {key: bytes(reader.read(key)) for key in ENTRIES} == ENTRIES
    assert sum(sizes) // MIB == (0 if own == "a" else 14)
    assert not nodes.warnings


def test_only_a_few_entries_are_mapped_at_a_time(nodes, reader):
    def check(entry):
        assert entry.data_ptr() in read_only_mappings()
        counts.append(len(read_only_mappings() - earlier))
        assert len(pinned(nodes)) <= MAPPED_AHEAD + 1

    counts = []
    earlier = read_only_mappings()
    read_each(reader, list("123456"), check)
    assert max(counts) <= MAPPED_AHEAD + 1
    assert read_only_mappings() <= earlier and not pinned(nodes)


def test_scattered_entry_is_mapped_in_one_piece(nodes, writer):
    data = os.urandom(3 * MIB + 5)
    writer.drop(["1", "3", "5"])
    assert put(writer, "scattered", data)
    assert len(nodes.stores["a"]._mirrors[1].values["scattered"].extents) == 3
    with reading(nodes) as reader, socket_traffic() as sizes:
        assert bytes(reader.read("scattered")) == data
    assert sum(sizes) < 4096


@on_both_paths
def test_next_entry_is_read_while_one_is_verified(reader, monkeypatch):
    both = threading.Barrier(2, timeout=WAIT_S)
    is_intact = reader_module.is_intact
    monkeypatch.setattr(reader_module, "is_intact", lambda *body: both.wait() >= 0 and is_intact(*body))
    assert read_each(reader, ["1", "2"]) == {key: ENTRIES[key] for key in "12"}


@pytest.mark.parametrize("own", ["b"])
@pytest.mark.parametrize(("limit_bytes", "buffers"), [(2 * MIB, 2), (MIB, 1)])
def test_very_large_entries_share_one_buffer(reader, monkeypatch, limit_bytes, buffers):
    monkeypatch.setattr(reader_module, "MAX_AHEAD_BYTES", limit_bytes)
    used = []
    assert read_each(reader, before_copy=used.append) == ENTRIES
    assert len({entry.data_ptr() for entry in used if entry.numel() > MIB}) == buffers


@on_both_paths
def test_entries_are_read_if_no_thread_can_start(reader, monkeypatch):
    class Unstartable(threading.Thread):
        def start(self):
            raise RuntimeError("can't start new thread")

    monkeypatch.setattr(reader_module, "threading", types.SimpleNamespace(Thread=Unstartable))
    assert read_each(reader) == ENTRIES


@on_both_paths
def test_corrupt_entry_is_never_used(nodes, reader):
    next(nodes.stores["a"]._mirrors[1].values["3"].views())[77] ^= 1
    used = []
    with pytest.raises(MirrorError, match=r"entry 3 .* is corrupt") as caught:
        read_each(reader, before_copy=lambda entry: used.append(int(entry[0])))
    assert caught.value.corrupt and used == [1, 2]
    wait_until(lambda: not pinned(nodes), WAIT_S)


@on_both_paths
def test_entry_that_was_replaced_since_the_lookup_is_named(reader, writer):
    assert put(writer, "3", filled(0))
    with pytest.raises(MirrorError, match="entry 3 was replaced"):
        read_each(reader)


def test_writer_cannot_reuse_a_mapped_entry(reader, writer):
    def overwrite(entry):
        writer.drop(["1"])
        assert put(writer, "new", filled(0, MIB))

    assert read_each(reader, ["1"], overwrite) == {"1": ENTRIES["1"]}
    held_bytes = writer.held_bytes
    assert put(writer, "in the released memory", filled(0, MIB))
    assert writer.held_bytes < held_bytes + 4096


def test_deleted_mirror_is_freed_after_the_read(nodes, reader):
    with open(mirror_memory.open_file(reader._file)) as file:
        assert read_each(reader, ["1"], lambda entry: nodes.stores["a"].clear()) == {"1": ENTRIES["1"]}
        wait_until(lambda: not os.fstat(file.fileno()).st_blocks, WAIT_S)


def test_hung_reader_that_was_fenced_rejects_what_it_read(nodes, reader, writer):
    def hang(entry):
        nodes.servers["a"]._fenced = {9: "it hangs"}.get
        nodes.servers["a"].abort_fenced()
        wait_until(lambda: not pinned(nodes), WAIT_S)
        writer.drop(["1"])
        assert put(writer, "new", filled(99, MIB))
        seen.append(int(entry[0]))

    seen = []
    with pytest.raises(MirrorError, match="cannot read the mirror"):
        read_each(reader, ["1"], hang)
    assert seen == [99]


def test_memory_that_a_stopping_agent_frees_is_not_called_corrupt(nodes, reader, monkeypatch):
    is_intact = reader_module.is_intact
    monkeypatch.setattr(reader_module, "is_intact", lambda *body: nodes.stop("a") or is_intact(*body))
    with pytest.raises(MirrorError, match="cannot read the mirror") as caught:
        reader.read("1")
    assert not caught.value.corrupt


def test_killed_agent_fails_the_read():
    def serve():
        nodes.start("a")
        sending.send(nodes.servers["a"].address)
        signal.pause()

    def kill(entry):
        agent.kill()
        agent.join(WAIT_S)

    earlier = read_only_mappings()
    receiving, sending = multiprocessing.Pipe(duplex=False)
    with mirror_nodes(own="a") as nodes, receiving, sending:
        agent = multiprocessing.get_context("fork").Process(target=serve)
        agent.start()
        try:
            assert receiving.poll(WAIT_S)
            nodes.servers["a"] = types.SimpleNamespace(address=receiving.recv())
            with writing(nodes) as writer:
                assert put(writer, "key", filled(1))
            with (
                reading(nodes) as reader,
                pytest.raises(MirrorError, match="closed the connection") as caught,
            ):
                read_each(reader, ["key", "key"], kill)
            assert not caught.value.corrupt and read_only_mappings() <= earlier
        finally:
            agent.kill()
            nodes.servers.clear()


@pytest.mark.parametrize(
    ("target", "replacement", "reason"),
    [
        ("keepstep.wire.memory.mirror_memory.open_file", deny, "not allowed here"),
        ("keepstep.worker.mirror.transport.client.pid_scope", lambda: "other", "cannot see the agent"),
    ],
)
def test_local_reader_says_why_it_uses_tcp(nodes, writer, monkeypatch, target, replacement, reason):
    monkeypatch.setattr(COUNTERS, "mirror_tcp_reason", "")
    monkeypatch.setattr(target, replacement)
    with reading(nodes) as reader:
        assert read_each(reader) == ENTRIES
        wait_until(lambda: not pinned(nodes), WAIT_S)
    (warning,) = nodes.warnings
    assert "is read over TCP" in warning and reason in warning
    assert reason in COUNTERS.mirror_tcp_reason


def test_reader_can_change_to_tcp_halfway(nodes, reader, monkeypatch):
    assert (
        read_each(reader, before_copy=lambda _: monkeypatch.setattr(mirror_memory, "open_file", deny))
        == ENTRIES
    )
    assert len(nodes.warnings) == 1


def test_reader_asks_the_agent_for_a_file_that_proc_denies(nodes, reader):
    descriptor = reader._file.descriptor
    reader._file = dataclasses.replace(reader._file, descriptor=-1)
    reader._request_file = lambda path: os.dup(descriptor)
    assert read_each(reader) == ENTRIES and not nodes.warnings


def test_agent_limits_the_mapped_entries(nodes, reader):
    for _ in range(MAX_MAPPED_ENTRIES):
        reader.map(reader.entries["1"])
    with pytest.raises(MirrorError, match="already maps"):
        reader.map(reader.entries["1"])
    assert not pinned(nodes)


def test_entry_cannot_be_released_twice(reader):
    body = reader.map(reader.entries["1"])
    reader.release(body)
    with pytest.raises(MirrorError, match="maps no entry"):
        reader.release(body)


@pytest.mark.parametrize(
    "ranges",
    [[(0, 2 * MIB)], [(1 << 40, MIB)], [(0, 2 * MIB), (0, -MIB)], [(0, 1), (4096, MIB - 1)]],
    ids=["too-long", "beyond-the-file", "negative", "unaligned"],
)
def test_impossible_extents_are_not_mapped(reader, ranges):
    extents = [MirrorExtent(offset=offset, size_bytes=size_bytes) for offset, size_bytes in ranges]
    with pytest.raises(OSError, match=r"extents|mmap"):
        mirror_memory.map_entry(reader._file, extents, MIB, None)
