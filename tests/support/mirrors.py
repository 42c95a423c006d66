"""Real mirror stores and listeners on loopback, without agents."""

import contextlib
import json

from keepstep.agent.mirrors.server import MirrorServer
from keepstep.agent.mirrors.store import MirrorStore
from keepstep.inputs.host_memory import HostMemory
from keepstep.wire.dial import dial
from keepstep.wire.messages import PROTOCOL_VERSION, PeerHello
from keepstep.worker.mirror.client import MirrorClient

TOKEN = "mirror-token"


class MirrorNodes:
    """`stores` and `servers` by node. Set `memory` to change what the hosts have available."""

    def __init__(self, tls=None):
        self.memory = HostMemory(32 << 30, 40 << 30)
        self.stores, self.servers = {}, {}
        self._tls = tls

    def start(self, node):
        """Start a node with an empty store, as after a restart of its agent."""
        self.stop(node)
        self.stores[node] = MirrorStore(lambda: self.memory)
        self.servers[node] = MirrorServer(self.stores[node], node, TOKEN, self._tls and self._tls.server())
        self.servers[node].open("127.0.0.1")

    def stop(self, node):
        """Lose a node."""
        if node in self.servers:
            self.servers.pop(node).close()
            self.stores.pop(node).clear()

    def dial(self, node, on_socket=lambda sock: None, *, worker=0, token=TOKEN):
        if node not in self.servers:
            raise ConnectionRefusedError(f"{node} is down")
        address = self.servers[node].address
        hello = PeerHello(version=PROTOCOL_VERSION, node="test", to=address, role="mirror", worker=worker)
        return dial(hello, token, self._tls and self._tls.client(), on_socket, 30.0)

    def client(self, worker=0, token=TOKEN):
        return MirrorClient(
            lambda node, on_socket: self.dial(node, on_socket, worker=worker, token=token),
            lambda rank: json.dumps([node for node, one in self.stores.items() if one.holds(rank)]).encode(),
        )


@contextlib.contextmanager
def mirror_nodes(*names, tls=None):
    nodes = MirrorNodes(tls)
    try:
        for name in names:
            nodes.start(name)
        yield nodes
    finally:
        for name in list(nodes.servers):
            nodes.stop(name)
