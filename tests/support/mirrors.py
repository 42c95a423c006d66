"""Real mirror stores and listeners on loopback, without agents."""

import contextlib
import json
from unittest import mock

from keepstep.agent.mirrors.server import MirrorServer
from keepstep.agent.mirrors.store import MirrorStore
from keepstep.system.host_memory import HostMemory
from keepstep.wire.messages import PROTOCOL_VERSION, PeerHello
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.dial import dial
from keepstep.worker.mirror.transport.client import MirrorClient

TOKEN = "mirror-token"


class MirrorNodes:
    """`stores` and `servers` by node. Set `memory` to change what the hosts have available.

    Clients run on the node `own`, and share memory with its store. `warnings` has what they logged.
    """

    def __init__(self, tls=None, own="test", rails=()):
        self.own, self.rails, self.warnings = own, rails, []
        self.memory = HostMemory(32 << 30, 40 << 30)
        self.stores, self.servers = {}, {}
        self._tls = tls

    def start(self, node):
        """Start a node with an empty store, as after a restart of its agent."""
        self.stop(node)
        self.stores[node] = MirrorStore(lambda: self.memory)
        self.servers[node] = MirrorServer(self.stores[node], node, TOKEN, self._tls and self._tls.server())
        self.servers[node].open("127.0.0.1", self.rails)

    def stop(self, node):
        """Lose a node."""
        if node in self.servers:
            self.servers.pop(node).close()
            self.stores.pop(node).clear()

    def dial(self, node, on_socket=lambda sock: None, rail=None, *, worker=0, token=TOKEN):
        if node not in self.servers:
            raise ConnectionRefusedError(f"{node} is down")
        address = rail or self.servers[node].address
        hello = PeerHello(version=PROTOCOL_VERSION, node=self.own, to=address, role="mirror", worker=worker)
        return dial(hello, token, self._tls and self._tls.client(), on_socket, 30.0)

    def client(self, worker=0, token=TOKEN):
        return MirrorClient(
            lambda *route: self.dial(*route, worker=worker, token=token),
            lambda rank, replicas: json.dumps(
                [node for node, one in self.stores.items() if one.holds(rank)]
            ).encode(),
            self.warnings.append,
        )


@contextlib.contextmanager
def mirror_nodes(*names, **options):
    nodes = MirrorNodes(**options)
    try:
        for name in names:
            nodes.start(name)
        yield nodes
    finally:
        for name in list(nodes.servers):
            nodes.stop(name)


@contextlib.contextmanager
def socket_traffic():
    """Yield a list of the sizes of all that this process sends on mirror connections."""
    sizes, send = [], BulkConnection.send

    def counted(connection, data):
        sizes.append(len(data))
        send(connection, data)

    with mock.patch.object(BulkConnection, "send", counted):
        yield sizes
