"""A rank does not exhaust its node's memory for the sake of its mirror."""

import contextlib
from unittest.mock import Mock

import pytest

from keepstep.system import host_memory
from keepstep.system.host_memory import HostMemory
from keepstep.worker.mirror.transport import uplink
from keepstep.worker.mirror.transport.bodies import LARGE_BYTES
from keepstep.worker.mirror.transport.staging import Stager
from tests.support.mirrored_rank import Rank, WideNet
from tests.support.mirrors import mirror_nodes
from tests.support.waiting import wait_until

MIB = 1 << 20
TOTAL_BYTES = 2048 * MIB


def leave_room(monkeypatch, room_mib):
    available_bytes = HostMemory(0, TOTAL_BYTES).headroom_bytes + room_mib * MIB
    monkeypatch.setattr(host_memory, "read_host_memory", lambda: HostMemory(available_bytes, TOTAL_BYTES))


@pytest.fixture
def copies_bytes(monkeypatch):
    sizes = []
    allocate = Stager._buffer
    monkeypatch.setattr(Stager, "_buffer", lambda self, size: sizes.append(size) or allocate(self, size))
    return sizes


@pytest.mark.slow
def test_mirror_is_filled_without_copies_if_those_of_all_ranks_would_not_fit(monkeypatch, copies_bytes):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    leave_room(monkeypatch, 40)
    with mirror_nodes("a") as nodes, Rank(nodes, model=WideNet).start() as rank:
        rank.train(2)
    assert max(copies_bytes, default=0) < LARGE_BYTES
    assert ["host memory" in warning for warning in nodes.warnings] == [True]


@pytest.mark.slow
def test_rank_makes_copies_only_while_the_script_leaves_room(monkeypatch, copies_bytes):
    monkeypatch.setattr(uplink, "MEMORY_CHECK_S", 0, raising=False)
    with mirror_nodes("a") as nodes, Rank(nodes, model=WideNet).start() as rank:
        rank.check_rebuilds = False
        for room_mib, has_copies in ((1, True), (-1, False), (1, False), (1000, True)):
            leave_room(monkeypatch, room_mib)
            rank.train(1)
            copies_bytes.clear()
            assert rank.train(1).covered
            assert (max(copies_bytes, default=0) >= LARGE_BYTES) == has_copies


@pytest.mark.slow
def test_free_memory_is_not_read_in_every_step(monkeypatch):
    monkeypatch.setattr(uplink, "MEMORY_CHECK_S", 3600)
    has_room = Mock(return_value=True)
    monkeypatch.setattr(uplink, "has_room_for_copies", has_room)
    with mirror_nodes("a") as nodes, Rank(nodes).start() as rank:
        rank.train(1)
        has_room.reset_mock()
        assert rank.train(3).covered
    has_room.assert_not_called()


def test_idle_writer_releases_a_deleted_mirror():
    """Pages that it has pinned for a GPU stay allocated until then."""
    with (
        mirror_nodes("a", own="a") as nodes,
        contextlib.closing(nodes.client().writer("a", 0, 0, MIB)) as writer,
    ):
        assert writer.wait(writer.put("key", [bytearray(MIB)], step=1), 30)
        nodes.memory = HostMemory(0, TOTAL_BYTES)
        assert nodes.stores["a"].sweep({0}, 0)
        wait_until(lambda: not writer._mapping._windows, 20, "the mapping to be closed")
        assert writer.failure == "refused" and "host memory" in writer.reason


@pytest.mark.parametrize(
    ("avoids_copies", "during_backward", "has_hooks"),
    [(False, True, True), (True, True, False), (False, False, False)],
)
def test_backward_has_hooks_only_if_they_would_send_copies(
    monkeypatch, avoids_copies, during_backward, has_hooks
):
    monkeypatch.setattr(uplink.Uplink, "avoids_host_copies", avoids_copies)
    with mirror_nodes("a") as nodes, Rank(nodes, during_backward=during_backward).start() as rank:
        assert bool(rank.model.head.weight._post_accumulate_grad_hooks) == has_hooks
