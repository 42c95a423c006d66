"""The mirror client against real listeners."""

import random
import socket
import threading

import pytest
import torch

from keepstep.errors import WireError
from keepstep.system.host_memory import HostMemory
from keepstep.wire.transport import handshake, listener
from keepstep.wire.transport.address import parse_address
from keepstep.worker.mirror.transport import client as client_module
from keepstep.worker.mirror.transport.client import MirrorClient, MirrorError
from keepstep.worker.tensors.buffers import view
from tests.support.certificates import Authority
from tests.support.mirrors import mirror_nodes

WAIT_S = 30.0
MIB = 1 << 20


@pytest.fixture(params=["test", "a"], ids=["remote", "local"])
def own(request):
    return request.param


@pytest.fixture
def nodes(own):
    with mirror_nodes("a", "b", own=own) as made:
        yield made


@pytest.fixture
def write(nodes):
    made = []

    def open_writer(node="a", *, worker=0, generation=0, reserve_bytes=64 * MIB):
        made.append(nodes.client(worker).writer(node, 1, generation, reserve_bytes))
        made[-1].wait(0, WAIT_S)
        return made[-1]

    yield open_writer
    for writer in made:
        writer.close()


def put(writer, key, data, **options):
    return writer.wait(writer.put(key, [data], step=1, **options), WAIT_S)


def content(nodes, worker=9, generation=None):
    found = {}
    for reader in nodes.client(worker).lookup(1, generation):
        found[reader.node] = {key: bytes(reader.read(key)) for key in reader.entries}
        reader.close()
    return found


class PausedParts:
    """Two halves of an entry, with a pause after the first was sent."""

    size_bytes = 2 * MIB

    def __init__(self):
        self.halfway, self.proceed = threading.Event(), threading.Event()

    def __iter__(self):
        yield bytearray(MIB)
        self.halfway.set()
        assert self.proceed.wait(WAIT_S)
        yield bytearray(MIB)


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
def test_entries_of_any_layout_come_back_unchanged(tmp_path, secure, own):
    rng = random.Random(0)
    tensor = torch.arange(2_500_001, dtype=torch.float32)
    entries = {
        "empty": [],
        "small": [b"x", b"", bytearray(b"yz")],
        "mixed": [b"abc", view(tensor), rng.randbytes(3 * MIB + 1), bytearray(rng.randbytes(200_001)), b"!"],
        "many": [rng.randbytes(rng.randrange(9000)) for _ in range(600)],
    }
    with mirror_nodes(
        "a", own=own, tls=Authority(tmp_path / "ca").issue("node") if secure else None
    ) as nodes:
        writer = nodes.client().writer("a", 1, 0, 0)
        tickets = [writer.put(key, parts, step=7, meta=key.encode()) for key, parts in entries.items()]
        assert writer.wait(tickets[-1], WAIT_S), writer.reason
        writer.close()
        (reader,) = nodes.client(1).lookup(1, 1)
        assert [(one.key, one.step, one.meta) for one in reader.entries.values()] == [
            (key, 7, key.encode()) for key in entries
        ]
        buffer = memoryview(bytearray(16 * MIB))
        for key, parts in entries.items():
            assert bytes(reader.read(key)) == bytes(reader.read(key, buffer)) == b"".join(parts)
        reader.close()
        assert writer.sent_bytes <= writer.held_bytes < writer.sent_bytes + 32_768


def test_replaced_entries_reuse_their_memory(nodes, write):
    writer = write()
    for step in range(30):
        assert put(writer, f"g{step}", bytearray(3 * MIB + step % 3 * 4096), drop=[f"g{step - 1}"])
    assert list(writer.entries) == ["g29"] and writer.peak_bytes < 6.1 * MIB
    assert nodes.stores["a"].usage() == {1: (writer.held_bytes, writer.peak_bytes)}
    assert writer.wait(writer.drop(["g29", "unknown"]), WAIT_S) and content(nodes) == {}


def test_entry_that_is_abandoned_halfway_changes_nothing(nodes, write, monkeypatch):
    monkeypatch.setattr("keepstep.worker.mirror.transport.writer._JOIN_TIMEOUT_S", 0.0)
    writer, parts = write(), PausedParts()
    assert put(writer, "base", b"old") and put(writer, "log", b"kept")
    ticket = writer.put("base", parts, step=2, size_bytes=parts.size_bytes, drop=["log"])
    assert parts.halfway.wait(WAIT_S)
    writer.close()
    parts.proceed.set()
    writer._thread.join(WAIT_S)
    assert not writer.done(ticket) and content(nodes) == {"a": {"base": b"old", "log": b"kept"}}


@pytest.mark.parametrize(
    "parts", [[b"12"], [b"1234"], map(bytes.fromhex, ["no"])], ids=["short", "long", "error"]
)
def test_faulty_parts_fail_the_writer_and_store_nothing(nodes, write, parts):
    writer = write()
    assert not writer.wait(writer.put("key", parts, step=1, size_bytes=3), WAIT_S)
    assert writer.failure == "unreachable" and content(nodes) == {}


def test_successors_lookup_fences_a_write_in_progress_and_later_ones(nodes, write):
    old, parts = write(), PausedParts()
    assert put(old, "base", b"old")
    ticket = old.put("base", parts, step=2, size_bytes=parts.size_bytes)
    assert parts.halfway.wait(WAIT_S)
    assert content(nodes, worker=5, generation=1) == {"a": {"base": b"old"}}
    parts.proceed.set()
    assert not old.wait(ticket, WAIT_S) and "worker 5 opened the mirror" in old.reason

    new = write(worker=5, generation=1)
    assert list(new.entries) == ["base"] and put(new, "log", b"new")
    assert write().reason == "worker 5 runs rank 1 since generation 1"
    stale = nodes.client(0)
    stale.discard("a", 1, 0)
    stale._discarding["a", 1].join(WAIT_S)
    assert content(nodes) == {"a": {"base": b"old", "log": b"new"}}
    assert put(new, "log", b"a reader without a generation fences nobody")
    assert put(write(generation=2), "log", b"the source of an aborted migration") and not put(new, "log", b"")


def test_discard_deletes_only_the_old_mirror(nodes, write):
    assert put(write("a"), "base", b"old") and put(write("b"), "base", b"new")
    client = nodes.client()
    client.discard("a", 1, 0)
    again = client.writer("a", 1, 0, 0)  # it waits for the deletion
    assert again.wait(0, WAIT_S) and again.entries == {}
    again.close()
    assert content(nodes) == {"b": {"base": b"new"}}


def test_corrupt_and_replaced_entries_are_never_returned(nodes, write):
    writer = write()
    assert all(put(writer, key, bytearray(5 * MIB), meta=b"lr") for key in ("data", "meta", "replaced"))
    values = nodes.stores["a"]._mirrors[1].values
    next(values["data"].views())[2 * MIB + 77] = 1
    object.__setattr__(values["meta"].entry, "meta", b"lR")
    (reader,) = nodes.client().lookup(1, None)
    assert list(reader.entries) == ["data", "replaced"]
    with pytest.raises(MirrorError, match="is corrupt") as caught:
        reader.read("data")
    assert caught.value.corrupt and put(writer, "replaced", bytearray(5 * MIB), meta=b"lr")
    with pytest.raises(MirrorError, match="was replaced"):
        reader.read("replaced")
    reader.close()


def test_lack_of_memory_is_reported_as_refused(nodes, write):
    nodes.memory = HostMemory(4096 * MIB + 10 * MIB, 40960 * MIB)
    writer = write()
    assert writer.failure == "refused" and "needs 67.1 MB, but only 10.5 MB" in writer.reason
    writer = write(reserve_bytes=MIB)
    assert put(writer, "beyond the reservation", bytearray(2 * MIB))
    assert not put(writer, "beyond the host", bytearray(32 * MIB)) and writer.failure == "refused"
    writer = write(reserve_bytes=MIB)
    nodes.memory = HostMemory(MIB, 40960 * MIB)
    assert nodes.stores["a"].sweep({1}, 0)
    assert not put(writer, "evicted", b"") and writer.failure == "refused" and "was deleted" in writer.reason


def test_lost_and_silent_nodes_fail_the_writer(nodes, write, monkeypatch):
    writer = write()
    nodes.stop("a")
    assert not put(writer, "key", b"data") and writer.failure == write().failure == "unreachable"

    monkeypatch.setattr(client_module, "STALL_TIMEOUT_S", 0.05)
    near, far = socket.socketpair()
    with far:
        writer = MirrorClient(lambda node, on_socket, rail: on_socket(near), lambda *_: None, print).writer(
            "a", 1, 0, 0
        )
        assert not writer.wait(0, WAIT_S) and writer.reason == "no response for 0.05 s"
        writer.close()


def test_wait_ends_when_cancelled(write):
    writer, parts = write(), PausedParts()
    ticket = writer.put("key", parts, step=1, size_bytes=parts.size_bytes)
    assert not writer.wait(ticket, 3600.0, cancelled=lambda: True) and not writer.failure
    parts.proceed.set()
    assert writer.wait(ticket, WAIT_S)


def test_listener_needs_the_token_and_idle_clients_do_not_lock_workers_out(nodes, write, monkeypatch):
    with pytest.raises(WireError, match="token"):
        nodes.dial("a", token="another job's")
    monkeypatch.setattr(listener, "MAX_UNAUTHENTICATED", 2)
    idle = [socket.create_connection(parse_address(nodes.servers["a"].address), WAIT_S) for _ in range(4)]
    assert put(write(), "key", b"data")
    with idle[0].makefile("rb") as stream:
        assert len(stream.read()) <= handshake.BANNER_BYTES  # it was closed
    for sock in idle:
        sock.close()


def test_failed_lookups_are_logged():
    def refuse(*_):
        raise ConnectionRefusedError("nobody listens")

    lines = []
    assert MirrorClient(refuse, refuse, lines.append).lookup(3, None) == []
    assert MirrorClient(refuse, lambda *_: b'["a"]', lines.append).lookup(3, None) == []
    assert lines == [
        "cannot look up the mirrors of rank 3: nobody listens",
        "cannot open the mirror of rank 3 on a: nobody listens",
    ]
