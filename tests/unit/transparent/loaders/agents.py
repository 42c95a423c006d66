"""Real mirror listeners in this process, which hold the copies of its loaders' buffers as two agents would."""

import contextlib
import time

from keepstep.agent.mirrors.server import MirrorServer
from keepstep.agent.mirrors.store import MirrorStore
from keepstep.system.host_memory import HostMemory
from keepstep.transparent.loaders import copies
from keepstep.worker.backup.buffers import BufferClient
from keepstep.worker.process.connections.agent_client import Identity
from keepstep.worker.process.connections.peer_client import PeerDirectory, PeerRoute

GIB = 1 << 30
TOKEN = "secret"


class Node:
    def __init__(self, name):
        self.available_bytes = 50 * GIB
        self.store = MirrorStore(lambda: HostMemory(self.available_bytes, 100 * GIB))
        self.server = MirrorServer(self.store, name, TOKEN)
        self.server.open("127.0.0.1")
        self.route = PeerRoute(name, self.server.address)


class Directory(PeerDirectory):
    """Leads straight to the listeners, to which an agent would refer."""

    def __init__(self, own, backup):
        paths = dict.fromkeys(("socket_path", "segment_path", "run_dir"), "")
        super().__init__(Identity(token=TOKEN, job="job", node=own.node, worker=1, slot=0, **paths))
        self._peers = {own.node: own.address, backup.node: backup.address}
        self._backups = {backup.node: backup.address}

    def dial_mirror_at(self, route, on_socket):
        return self.dial(route, "mirror", on_socket)


class Agents:
    """Makes this process a live rank, as far as its loaders can tell."""

    def __init__(self):
        self.nodes = [Node("own"), Node("backup")]
        self.client = BufferClient(Directory(*(node.route for node in self.nodes)))
        self.log = []
        self.step = 0
        copies.keeper.__init__()
        copies.keeper.open(self.client, 0, self.log.append)
        copies.keeper.resume()

    def commit(self, capture=lambda: None, *, keeps_previous=False):
        """Pass a commit point, and wait for the copies that it has started."""
        self.step += 1
        copies.keeper.begin_capture(self.step)
        self.settle()
        capture()
        needed = copies.keeper.end_capture(keeps_previous=keeps_previous)
        self.settle()
        return needed

    def settle(self):
        done = []
        copies.keeper._run_later(lambda: done.append(True))
        deadline_s = time.monotonic() + 60
        while not done:
            assert time.monotonic() < deadline_s
            time.sleep(0.001)

    def close(self):
        self.settle()
        copies.keeper.__init__()
        for node in self.nodes:
            node.server.close()


@contextlib.contextmanager
def eager_copies(monkeypatch):
    """Yield `Agents`, while loaders copy their state at every eighth position, whatever that costs."""
    monkeypatch.setattr(copies.CopySchedule, "is_due", lambda self, position, unsaved_s: position % 8 == 0)
    monkeypatch.setattr("keepstep.transparent.loaders.worker.MIN_WORK_S", 0.0)
    with contextlib.closing(Agents()) as agents:
        yield agents
