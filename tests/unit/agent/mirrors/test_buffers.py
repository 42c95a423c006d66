"""Copies of loaders' buffers take the memory that mirrors leave, and give it back first."""

import contextlib

import pytest

from keepstep.agent.mirrors import server
from keepstep.agent.mirrors.buffers import BufferRefusedError
from keepstep.agent.mirrors.store import MirrorStore
from keepstep.system.host_memory import HostMemory
from keepstep.wire.mirrors import MirrorEntry
from tests.unit.transparent.loaders.agents import Agents

MIB = 1 << 20
TOTAL, HEADROOM = 10_000 * MIB, 1000 * MIB


class Host:
    """A store on a host with `spare_bytes` beyond the headroom, of which the buffers take their part."""

    def __init__(self, spare_bytes, limit_bytes=0):
        self.spare_bytes = spare_bytes
        self.store = MirrorStore(self.memory, limit_bytes)

    def memory(self):
        return HostMemory(HEADROOM + self.spare_bytes - self.store.buffers.held_bytes, TOTAL)

    def add(self, name, size_bytes, rank=0):
        with self.store.buffers.arriving(size_bytes) as memory:
            self.store.buffers.add(rank, name, memory)

    def names(self, rank=0):
        return [name for name in "abc" if self.store.buffers.get(rank, name) is not None]

    def mirror(self, reserve_bytes):
        handle = self.store.open(5, 1, 0)
        self.store.begin_writing(handle, 1, reserve_bytes)
        entry = MirrorEntry(key="base", size_bytes=4096, step=1)
        self.store.commit(handle, self.store.allocate(handle, entry), ())


@pytest.mark.parametrize("host", [lambda: Host(10 * MIB), lambda: Host(5000 * MIB, limit_bytes=10 * MIB)])
class TestWithTenMebibytes:
    def test_copy_gets_no_memory_that_a_mirror_has_reserved(self, host):
        host = host()
        host.mirror(5 * MIB)
        host.add("a", 4 * MIB)
        with pytest.raises(BufferRefusedError, match="can be spared"):
            host.add("b", 4 * MIB)

    def test_copies_that_arrive_together_share_the_room(self, host):
        host = host()
        with host.store.buffers.arriving(6 * MIB), pytest.raises(BufferRefusedError):
            host.add("b", 6 * MIB)
        host.add("b", 6 * MIB)

    def test_new_mirror_displaces_the_oldest_copies(self, host):
        host = host()
        for name in "abc":
            host.add(name, 3 * MIB)
        host.mirror(6 * MIB)
        [reason] = host.store.sweep([5], 0)
        assert "saved buffers were deleted" in reason
        assert host.names() == ["c"] and host.store.holds(5)


def test_copies_go_while_mirrors_still_have_room():
    host = Host(100 * MIB)
    host.mirror(MIB)
    host.add("a", 10 * MIB)
    assert not host.store.sweep([5], 0)
    host.spare_bytes = -HEADROOM // 4
    assert len(host.store.sweep([5], 0)) == 1
    assert not host.names() and host.store.holds(5)


def test_rank_deletes_only_its_own_copies():
    host = Host(100 * MIB)
    for rank, name in ((0, "a"), (0, "b"), (1, "a")):
        host.add(name, MIB, rank)
    assert host.store.buffers.keep(0, {"b", "c"}) == ("b",)
    assert (host.names(0), host.names(1)) == (["b"], ["a"])


@pytest.mark.parametrize("runs_short", [False, True])
def test_large_copy_is_refused_if_memory_runs_short_while_it_arrives(monkeypatch, runs_short):
    monkeypatch.setattr(server, "_CHECKED_BYTES", MIB)
    with contextlib.closing(Agents()) as agents:
        own, backup = agents.nodes

        def read_into(piece):
            if runs_short:
                backup.available_bytes = 0

        copy = agents.client.put(0, 3 * MIB, read_into)
    assert copy.holders == ((own.route,) if runs_short else (own.route, backup.route))
