"""A worker's connections to other nodes, tested against real agents that are stopped, killed and restarted."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from keepstep.agent.peers.client import call
from keepstep.core.actions import Announce
from keepstep.core.events import BackupMissed, BackupRegained
from keepstep.core.types import Generation
from keepstep.errors import ProtectionError, WireError
from keepstep.wire import chunks
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import PeerFetch
from keepstep.wire.transport.address import format_address, parse_address
from keepstep.worker.backup import link as backup_link
from keepstep.worker.backup.chunks import ChunkWriter
from keepstep.worker.backup.client import BackupClient
from keepstep.worker.groups.store import AgentStore, StoreAborted
from keepstep.worker.process.connections.agent_client import Identity
from keepstep.worker.process.connections.peer_client import PeerDirectory, PeerRoute
from keepstep.worker.session.recovery.fetch import download
from tests.support.certificates import Authority
from tests.support.waiting import wait_until
from tests.unit.agent.peers import cluster

TOKEN = "t" * 32
HOST = Path(__file__).parent / "backup_agent.py"
WAIT_S = 20.0


class Agent:
    """An agent running in a separate process."""

    def __init__(self, node: str, host: str, port: int = 0) -> None:
        self.node = node
        self.process = subprocess.Popen(
            [sys.executable, str(HOST), node, host, TOKEN, str(port)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self.process.stdout is not None
        self.address = self.process.stdout.readline().strip()
        assert self.address

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)
        if number == signal.SIGSTOP:
            stat = Path(f"/proc/{self.process.pid}/stat")
            wait_until(lambda: stat.read_text().rpartition(")")[2].split()[0] == "T", WAIT_S, poll_s=0.001)

    def stored_record(self, lineage: str) -> bytes | None:
        question = PeerFetch(what="record", rank=1, lineage=lineage)
        answer = asyncio.run(call(self.address, question, token=TOKEN, node="test", timeout_s=WAIT_S))
        return answer.data

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def agent() -> Iterator[Callable[..., Agent]]:
    made: list[Agent] = []

    def start(node: str, host: str, port: int = 0) -> Agent:
        made.append(Agent(node, host, port))
        return made[-1]

    yield start
    for one in made:
        one.end()


class Rank:
    """Worker 1 running rank 1 on node a, with its shared-memory segment and backup client."""

    worker, rank, generation_number = 1, 1, 0

    def __init__(self, folder: Path, limit_s: float = 5.0) -> None:
        self.identity = Identity(
            socket_path="/nowhere",
            token=TOKEN,
            job="test",
            worker=1,
            node="a",
            slot=0,
            segment_path=str(folder / "page"),
            run_dir=str(folder),
        )
        self.directory = PeerDirectory(self.identity)
        self.page = WorkerSegment.create(self.identity.segment_path, 1, 1 << 20)
        self.events: list[Any] = []
        self.messages: list[str] = []
        self.interrupted = False
        self.backup = BackupClient(
            self,
            self.page,
            limit_s,
            lambda route, own: self.directory.dial(route, "keep", own),
            self.events.append,
        )
        self.step = 0

    def log(self, text: str) -> None:
        self.messages.append(text)

    def announce(self, *agents: Agent, backup_node: str = "", second: str = "", number: int = 0) -> None:
        peers = {agent.node: agent.address for agent in agents}
        generation = Generation(number=number, ranks=(0, 1))
        self.directory.note(
            Announce(
                generation=generation,
                reason="test",
                peers=peers,
                keepers={"a": backup_node} if backup_node else {},
                second_keepers={"a": second} if second else {},
            )
        )
        self.backup.set_routes(self.directory.backups)

    def barrier(self, payload: bytes | None = None) -> bool:
        """Run one step's commit barrier as the training loop does. Return whether the record was backed up."""
        self.step += 1
        payload = b"record %d" % self.step + bytes(3000) if payload is None else payload
        self.backup.send("gate", self.step, self.lineage(self.step), payload)
        self.page.write_record("gate", self.step, self.lineage(self.step), payload)
        return self.backup.wait_for_backup()

    @staticmethod
    def lineage(step: int) -> str:
        return f"{step:032x}"

    def until_backed_up(self) -> None:
        wait_until(self.barrier, WAIT_S, "a backup", poll_s=0.01, details=lambda: self.messages)


@pytest.fixture
def rank(tmp_path: Path) -> Iterator[Rank]:
    made = Rank(tmp_path)
    yield made
    made.page.close()


@pytest.mark.slow
def test_record_is_on_the_backup_node_after_the_barrier(rank: Rank, agent: Any) -> None:
    other = agent("b", "127.0.0.3")
    rank.announce(other, backup_node="b")
    for payload in (b"first", b"second" * 100_000, b"second" * 100_000 + b"!"):
        assert rank.barrier(payload)
        assert other.stored_record(rank.lineage(rank.step)) == payload
    assert rank.events == [] and rank.backup.spent_s > 0


def test_barrier_neither_waits_nor_reports_without_a_backup_node(rank: Rank) -> None:
    rank.announce()
    assert rank.barrier() and rank.backup.spent_s == 0.0 and rank.events == []


@pytest.mark.slow
def test_stopped_backup_node_costs_one_timeout_and_is_reported_once(
    tmp_path: Path, agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = agent("b", "127.0.0.3")
    rank = Rank(tmp_path, limit_s=0.3)
    rank.announce(other, backup_node="b")
    rank.until_backed_up()
    events = len(rank.events)
    other.send(signal.SIGSTOP)
    deadline_s, waiting_steps = backup_link.BackupLink.deadline_s, set()

    def note_wait(link: Any, started_s: float, lagging_s: Any) -> float:
        if (until_s := deadline_s(link, started_s, lagging_s)) > started_s and link.awaited(True):
            waiting_steps.add(rank.step)
        return until_s

    monkeypatch.setattr(backup_link.BackupLink, "deadline_s", note_wait)
    assert not any(rank.barrier() for _ in range(50))
    # One timeout, not fifty: later barriers wait again only after a growing pause.
    assert 0 < len(waiting_steps) < 50 / 3
    assert [type(one) for one in rank.events[events:]] == [BackupMissed]
    assert rank.events[-1].reason == "b did not acknowledge the backup within 0.3 s"
    other.send(signal.SIGCONT)
    rank.until_backed_up()
    assert isinstance(rank.events[-1], BackupRegained)
    # The skipped records that are still in shared memory were resent.
    assert all(other.stored_record(rank.lineage(step)) for step in range(rank.step - 2, rank.step + 1))
    rank.page.close()


@pytest.mark.slow
def test_new_backup_node_receives_the_latest_records(rank: Rank, agent: Any) -> None:
    first, second = agent("b", "127.0.0.3"), agent("c", "127.0.0.4")
    rank.announce(first, second, backup_node="b")
    for _ in range(6):
        assert rank.barrier()
    first.end()
    rank.announce(second, backup_node="c", number=1)
    assert rank.barrier()
    assert [second.stored_record(rank.lineage(step)) is not None for step in (5, 6, 7)] == [True] * 3


@pytest.mark.slow
def test_restarted_backup_node_receives_the_latest_record(rank: Rank, agent: Any) -> None:
    first = agent("b", "127.0.0.3")
    rank.announce(first, backup_node="b")
    assert rank.barrier()
    first.end()
    again = agent("b", "127.0.0.3", parse_address(first.address)[1])
    rank.until_backed_up()
    assert again.stored_record(rank.lineage(rank.step)) is not None


@pytest.mark.slow
def test_unreachable_backup_node_is_reported_and_the_step_continues(tmp_path: Path, agent: Any) -> None:
    gone = agent("b", "127.0.0.3")
    gone.end()
    rank = Rank(tmp_path, limit_s=0.2)
    rank.announce(gone, backup_node="b")
    assert not rank.barrier() and not rank.barrier()
    assert len(rank.events) == 1 and rank.events[0].reason.startswith("b: ")
    rank.page.close()


@pytest.mark.slow
def test_newer_generation_interrupts_a_waiting_barrier(tmp_path: Path, agent: Any) -> None:
    rank = Rank(tmp_path, limit_s=600)  # longer than the test may take
    other = agent("b", "127.0.0.3")
    rank.announce(other, backup_node="b")
    assert rank.barrier()
    other.send(signal.SIGSTOP)

    def announced() -> None:
        rank.interrupted = True
        rank.backup.interrupt()

    threading.Timer(0.2, announced).start()
    assert not rank.barrier()
    assert rank.events == []
    rank.interrupted = False
    other.send(signal.SIGCONT)
    assert rank.barrier()
    rank.page.close()


# ---- two backup nodes ---------------------------------------------------------------------------


def stored_chunks(rank: Rank, count: int, monkeypatch: pytest.MonkeyPatch) -> list[chunks.Chunk]:
    monkeypatch.setattr("keepstep.worker.backup.chunks._MAX_RESERVED_BYTES", 0)  # it is in tmp_path
    pieces = [chunks.Chunk(number.to_bytes(4) * (chunks.CHUNK_BYTES // 4)) for number in range(count)]
    ChunkWriter(rank.page).add(pieces)
    return pieces


@pytest.mark.slow
def test_both_backup_nodes_have_the_record_and_its_chunks_after_the_barrier(
    rank: Rank, agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = [agent(name, f"127.0.0.{number}") for number, name in enumerate("bcd", 3)]
    rank.announce(*nodes, backup_node="b", second="c")
    pieces = stored_chunks(rank, 20, monkeypatch)
    for payload in (b"small", chunks.pack_index(pieces)):
        assert rank.barrier(payload)
        assert [one.stored_record(rank.lineage(rank.step)) for one in nodes] == [payload, payload, None]

    nodes.pop(0).end()
    read, sent = chunks.ChunkArea.read, []
    monkeypatch.setattr(
        chunks.ChunkArea, "read", lambda area, digest: sent.append(digest) or read(area, digest)
    )
    rank.announce(*nodes, backup_node="c", second="d", number=1)
    assert rank.barrier(payload)
    assert len(sent) == len(pieces)  # c kept its connection when it became the first backup node
    for one in nodes:
        data = download(rank.directory, one.address, 1, chunks.digests_of(payload))
        assert data == b"".join(piece.data for piece in pieces)
    assert rank.events == []


@pytest.mark.slow
def test_stopped_backup_node_does_not_hold_up_the_other(
    tmp_path: Path, agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The upload is larger than the socket buffers, so sending to one node after the other would block."""
    stopped, healthy = agent("b", "127.0.0.3"), agent("c", "127.0.0.4")
    rank = Rank(tmp_path, limit_s=WAIT_S)
    rank.announce(stopped, healthy, backup_node="b", second="c")
    assert rank.barrier()
    stopped.send(signal.SIGSTOP)
    monkeypatch.setattr("keepstep.worker.backup.link.LAG_BURST", 0.001)
    monkeypatch.setattr("keepstep.worker.backup.link.CHUNK_TIMEOUT_S", 0.0)
    payload = chunks.pack_index(stored_chunks(rank, 40, monkeypatch))
    for _ in range(20):  # waiting for the limit each time would exceed the test's timeout
        assert rank.barrier(payload)
    assert healthy.stored_record(rank.lineage(rank.step)) == payload
    assert rank.events == [] and [text.partition(":")[0] for text in rank.messages] == [
        "per-rank state is backed up only on c"
    ]
    stopped.send(signal.SIGCONT)
    monkeypatch.setattr("keepstep.worker.backup.link.LAG_BURST", 5)

    def has_caught_up() -> bool:
        assert rank.barrier(payload)
        return len(rank.messages) >= 2

    wait_until(has_caught_up, WAIT_S, poll_s=0)
    assert rank.messages[1] == "per-rank state is backed up on b and c again"
    assert stopped.stored_record(rank.lineage(rank.step)) == payload
    rank.page.close()


@pytest.mark.slow
def test_large_upload_resumes_after_partial_writes_over_tls(
    rank: Rank, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = Authority(tmp_path / "ca").issue("node")
    rank.directory = PeerDirectory(rank.identity, tls.client())
    pieces = stored_chunks(rank, 20, monkeypatch)

    async def scenario(nodes: cluster.Cluster) -> None:
        agents: Any = [SimpleNamespace(node=name, address=one.peers.address) for name, one in nodes.items()]
        rank.announce(*agents, backup_node="b", second="c")
        assert await asyncio.to_thread(rank.barrier, chunks.pack_index(pieces))
        for node in nodes.values():
            assert all(node.peers.backups.chunks.get(piece.digest) for piece in pieces)

    cluster.run(tmp_path, scenario, "b", "c", tls=tls)


def test_waiting_for_the_slower_node_takes_a_small_share_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The slower node always answers after 0.15 s, which is within the limit."""
    clock = SimpleNamespace(now_s=1000.0, running_s=lambda: clock.now_s)
    monkeypatch.setattr(backup_link, "clock", clock)
    link = backup_link.BackupLink(0.2, None, "", list)
    waits_s = []
    for _ in range(1000):
        started_s = clock.now_s = clock.now_s + 0.1
        clock.now_s = min(started_s + 0.15, link.deadline_s(started_s, started_s))
        link.waited(started_s, started_s, gave_up=clock.now_s < started_s + 0.15)
        waits_s.append(clock.now_s - started_s)
    assert waits_s[:5] == pytest.approx([0.15] * 5)  # a short hiccup costs no protection
    assert sum(waits_s[20:]) < 0.025 * 0.1 * 980


# ---- the store of a generation on another node --------------------------------------------------


@pytest.mark.slow
def test_generation_uses_the_store_on_the_node_it_names(rank: Rank, agent: Any) -> None:
    other = agent("b", "127.0.0.3")
    rank.announce(other)
    stores = [AgentStore("g0/") for _ in range(2)]
    for store in stores:
        store.connect(rank.directory.dial_store(Generation(number=0, ranks=(0, 1), store="b")))
    stores[0].set("key", b"value")
    assert stores[1].get("key") == b"value" and stores[1].add("n", 2) == 2
    with pytest.raises(ProtectionError, match="is on z, whose address is unknown"):
        rank.directory.dial_store(Generation(number=0, ranks=(0, 1), store="z"))
    outcome: list[StoreAborted] = []

    def wait() -> None:
        try:
            stores[0].get_within("never", 60.0)
        except StoreAborted as error:
            outcome.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    stores[0].abort()
    waiting.join(WAIT_S)
    assert len(outcome) == 1
    for store in stores:
        store.close()


def test_abort_ends_a_connection_attempt_to_an_unresponsive_store(rank: Rank) -> None:
    with socket.socket() as full:  # its accept queue is full, so a SYN gets no response
        full.bind(("127.0.0.9", 0))
        full.listen(0)
        fillers = [socket.socket() for _ in range(4)]
        for filler in fillers:
            filler.setblocking(False)
            filler.connect_ex(full.getsockname())
        store, outcome = AgentStore("g0/"), []

        def connect() -> None:
            route = PeerRoute("b", format_address(*full.getsockname()))
            try:
                store.connect(lambda own: rank.directory.dial(route, "store", own, 60.0))
            except StoreAborted as error:
                outcome.append(error)

        waiting = threading.Thread(target=connect)
        waiting.start()
        time.sleep(0.2)
        store.abort()
        waiting.join(WAIT_S)
        assert not waiting.is_alive() and len(outcome) == 1
        for filler in fillers:
            filler.close()
        store.close()


def test_listener_without_the_token_receives_no_data(rank: Rank) -> None:
    """An unauthenticated listener on an agent's former port receives only a proof that it cannot reuse."""
    received: list[bytes] = []
    with socket.create_server(("127.0.0.9", 0)) as listener:

        def serve() -> None:
            sock, _ = listener.accept()
            with sock:
                sock.sendall(b"KSP1" + os.urandom(32))
                received.append(sock.recv(4096))
                sock.sendall((100).to_bytes(4, "big") + bytes(100))
                sock.settimeout(WAIT_S)
                while part := sock.recv(4096):
                    received.append(part)

        thread = threading.Thread(target=serve)
        thread.start()
        with pytest.raises(WireError, match="token"):
            rank.directory.dial(
                PeerRoute("b", format_address(*listener.getsockname())), "keep", lambda sock: None
            )
        thread.join(WAIT_S)
    assert len(received) == 1 and TOKEN.encode() not in received[0]


@pytest.mark.slow
def test_chunks_are_sent_once_to_each_backup_node(
    rank: Rank, agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keepstep.worker.backup.chunks._MAX_RESERVED_BYTES", 0)  # the segment is in tmp_path
    first, second = agent("b", "127.0.0.3"), agent("c", "127.0.0.4")
    pieces = [chunks.Chunk(os.urandom(chunks.CHUNK_BYTES)) for _ in range(20)]
    ChunkWriter(rank.page).add(pieces)
    sent, read = [], chunks.ChunkArea.read
    monkeypatch.setattr(
        chunks.ChunkArea, "read", lambda area, digest: sent.append(digest) or read(area, digest)
    )
    for backup in (first, second):
        sent.clear()
        rank.announce(first, second, backup_node=backup.node)
        for count in (19, 19, 20, 20, 20) if backup is first else (20,):
            assert rank.barrier(chunks.pack_index(pieces[:count]))
        digests = chunks.digests_of(backup.stored_record(rank.lineage(rank.step)))
        assert sorted(sent) == sorted(digests)
        assert download(rank.directory, backup.address, 1, digests) == b"".join(one.data for one in pieces)
    assert download(rank.directory, second.address, 1, [bytes(16)]) is None
    assert not rank.barrier(chunks.pack_index([chunks.Chunk(b"never stored")]))
