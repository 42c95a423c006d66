"""The ways in which entries reach a mirror: shared memory, several connections and rails."""

import contextlib
import multiprocessing
import os
import resource
import signal
import threading

import pytest

from keepstep.wire.memory import mirror_memory
from keepstep.worker.mirror.transport import writer as writer_module
from keepstep.worker.mirror.transport.bodies import HostBody
from keepstep.worker.mirror.transport.staging import Staged, Stager
from keepstep.worker.process.counters import COUNTERS
from tests.support.mirrored_rank import Rank, WideNet
from tests.support.mirrors import mirror_nodes, socket_traffic
from tests.support.waiting import wait_until
from tests.unit.worker.mirror.transport.test_client import MIB, WAIT_S, content, put

RAILS = ("127.0.0.2", "127.0.0.3")


def writing(nodes, worker=0):
    return contextlib.closing(nodes.client(worker).writer("a", 1, worker, 0))


def filled(value, size_bytes=2 * MIB):
    return bytearray([value]) * size_bytes


class HookedBody(HostBody):
    """Calls `halfway(connection)` in the middle of each attempt."""

    def __init__(self, value, halfway=lambda connection: None):
        super().__init__([filled(value, MIB)], 2 * MIB)
        self.halfway = halfway

    def write_to(self, target):
        target.write(self.parts)
        self.halfway(target._connection)
        target.write(self.parts)


def connect_rails(writer, connections=4):
    writer.add("first", HookedBody(0), step=1)
    assert writer.wait(writer.drop(["first"]), WAIT_S), writer.reason
    wait_until(lambda: writer._ready_data_connections == connections, WAIT_S)


def test_local_entries_pass_through_no_socket():
    with mirror_nodes("a", own="a") as nodes, writing(nodes) as writer:
        with socket_traffic() as sizes:
            assert put(writer, "key", filled(7))
        assert sum(sizes) < 4096 and not nodes.warnings
        assert content(nodes) == {"a": {"key": filled(7)}}


@pytest.mark.slow
def test_entry_can_span_windows():
    data = bytearray(os.urandom(1021)) * (mirror_memory.WINDOW_BYTES // 1000)
    with mirror_nodes("a", own="a") as nodes, writing(nodes) as writer:
        assert put(writer, "key", data) and content(nodes) == {"a": {"key": data}}


@pytest.mark.slow
@pytest.mark.parametrize("ending", [signal.SIGCONT, signal.SIGKILL], ids=["wakes", "dies"])
def test_rank_that_stops_while_writing_damages_nothing(ending):
    def stopping_rank():
        with writing(nodes) as writer:
            put(writer, "committed", filled(1))
            body = HookedBody(2, lambda _: signal.raise_signal(signal.SIGSTOP))
            writer.wait(writer.add("torn", body, step=2), WAIT_S)

    with mirror_nodes("a", own="a") as nodes:
        store, server = nodes.stores["a"], nodes.servers["a"]
        rank = multiprocessing.get_context("fork").Process(target=stopping_rank)
        rank.start()
        try:
            assert os.WIFSTOPPED(os.waitpid(rank.pid, os.WUNTRACED)[1])
            server._fenced = {0: "it hangs"}.get
            server.abort_fenced()
            wait_until(lambda: not store._mirrors[1].handles, WAIT_S)
            store.sweep({1}, 0)
            with writing(nodes, worker=1) as successor:
                assert put(successor, "next", filled(3))
                os.kill(rank.pid, ending)
                rank.join(WAIT_S)
                assert content(nodes) == {"a": {"committed": filled(1), "next": filled(3)}}
                store.sweep({1}, 0)
                assert put(successor, "in the torn entry's memory", filled(4))
                assert successor.peak_bytes < 7 * MIB
        finally:
            rank.kill()


def test_deleted_mirror_is_freed_although_its_writer_maps_it():
    with mirror_nodes("a", own="a") as nodes, writing(nodes) as writer:
        assert put(writer, "key", filled(1))
        descriptor = writer._mapping._descriptor
        assert os.fstat(descriptor).st_blocks
        nodes.stores["a"].clear()
        wait_until(lambda: not os.fstat(descriptor).st_blocks, WAIT_S)


def deny(*_):
    raise PermissionError("not allowed here")


@pytest.mark.parametrize(
    ("target", "replacement", "reason"),
    [
        ("keepstep.wire.memory.mirror_memory.create_file", deny, "not allowed here"),
        ("keepstep.wire.memory.mirror_memory.open_file", deny, "through /proc"),
        (
            "keepstep.worker.mirror.transport.client.pid_scope",
            lambda: "other",
            "cannot see the rank's process",
        ),
        ("resource.getrlimit", lambda _: (MIB, resource.RLIM_INFINITY), "ulimit -f"),
    ],
)
def test_local_writer_says_why_it_uses_tcp(monkeypatch, target, replacement, reason):
    monkeypatch.setattr(COUNTERS, "mirror_tcp_reason", "")
    COUNTERS.start_interval()
    monkeypatch.setattr(target, replacement)
    with mirror_nodes("a", own="a") as nodes, writing(nodes) as writer:
        assert put(writer, "key", filled(7))
        (warning,) = nodes.warnings
        assert "uses TCP" in warning and reason in warning
        assert reason in COUNTERS.mirror_tcp_reason
        assert COUNTERS.mirrored_bytes == len(filled(7)) and COUNTERS.network_s > 0
        assert content(nodes) == {"a": {"key": filled(7)}}


@pytest.mark.parametrize("places", [("a", "b"), ("b", "a")])
def test_successor_on_another_node_continues_the_mirror(places):
    with mirror_nodes("a") as nodes:
        for worker, nodes.own in enumerate(places):
            with writing(nodes, worker) as writer:
                assert put(writer, str(worker), filled(worker))
        assert content(nodes) == {"a": {"0": filled(0), "1": filled(1)}}


def test_large_entries_travel_together_on_all_rails_ahead_of_their_index():
    hosts, together = [], threading.Barrier(5, timeout=WAIT_S)

    def halfway(connection):
        hosts.append(connection.socket.getpeername()[0])
        together.wait()
        together.wait()

    with mirror_nodes("a", rails=RAILS) as nodes, writing(nodes) as writer:
        connect_rails(writer)
        for value in range(4):
            writer.add(str(value), HookedBody(value, halfway), step=1)
        ticket = writer.put("index", [b"index"], step=1)
        together.wait()
        assert sorted(hosts) == sorted(2 * RAILS) and content(nodes) == {}
        together.wait()
        assert writer.wait(ticket, WAIT_S)
        assert content(nodes)["a"] == {"index": b"index"} | {str(value): filled(value) for value in range(4)}


@pytest.mark.parametrize("own", ["a", "b"])
def test_entry_survives_the_loss_of_all_data_connections(own):
    attempts = []

    def halfway(connection):
        attempts.append(connection)
        if len(attempts) <= 4:
            connection.abort()

    with mirror_nodes("a", own=own, rails=RAILS) as nodes, writing(nodes) as writer:
        connect_rails(writer)
        assert writer.wait(writer.add("key", HookedBody(5, halfway), step=1), WAIT_S), writer.reason
        assert len(set(attempts)) == 5 and content(nodes) == {"a": {"key": filled(5)}}


def test_unreachable_rail_is_named_once(monkeypatch):
    monkeypatch.setattr(writer_module, "FIRST_REJOIN_S", 0.01)
    with mirror_nodes("a", rails=RAILS) as nodes, writing(nodes) as writer:
        nodes.servers["a"]._listeners[-1].close(WAIT_S)
        connect_rails(writer, connections=2)
        wait_until(lambda: nodes.warnings, WAIT_S)
        assert writer.wait(writer.add("key", HookedBody(5), step=1), WAIT_S)
        (warning,) = nodes.warnings
        assert RAILS[-1] in warning


@pytest.mark.slow
@pytest.mark.parametrize("resumes_script", [False, True])
@pytest.mark.parametrize("own", ["a", "b"])
def test_large_shard_is_rebuilt(own, resumes_script, monkeypatch):
    if own == "a":
        monkeypatch.setattr(Stager, "stage", deny)  # the tensors are read in place
    with (
        mirror_nodes("a", own=own) as nodes,
        Rank(nodes, model=WideNet, resumes_script=resumes_script) as rank,
    ):
        rank.start().train(3)


@pytest.mark.slow
def test_tensors_that_were_not_read_in_time_are_never_stored(monkeypatch):
    released, write_to = threading.Event(), Staged.write_to
    with mirror_nodes("a", own="a") as nodes, Rank(nodes, model=WideNet).start() as rank:
        rank.check_rebuilds = False
        committed = rank.train(2).lineage
        assert rank.mirror.flush()
        writer = rank.mirror._uplink._writer
        monkeypatch.setattr(Staged, "write_to", lambda *call: released.wait(WAIT_S) and write_to(*call))
        monkeypatch.setattr(rank.mirror._uplink, "_timeout_s", 0.01)
        monkeypatch.setattr(writer_module, "_JOIN_TIMEOUT_S", 0.0)
        rank.backward()
        assert not rank.mirror.log_update(rank.next_lineage, rank.optimizers[0])
        assert "no acknowledgement" in rank.reports[-1].reason
        rank.update()
        released.set()
        writer._thread.join(WAIT_S)
        assert rank.rebuilt_states() == {step: rank.history[step] for step in (1, committed.step)}


def test_agent_gives_out_only_the_descriptors_of_mirrors():
    with open(mirror_memory.create_file()) as mirror, open(__file__) as other:
        folder = f"/proc/{os.getpid()}/fd"
        assert mirror_memory.own_descriptor(f"{folder}/{mirror.fileno()}") == mirror.fileno()
        for path in (f"{folder}/{other.fileno()}", f"{folder}/\0", __file__, ""):
            assert mirror_memory.own_descriptor(path) is None
