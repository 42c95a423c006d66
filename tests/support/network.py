"""Machines in network namespaces, whose network can be cut: nobody is refused anything, what is sent is lost.

For tests and benchmarks, beside `cluster`. It needs root and the commands `ip` and `bridge` (iproute2).
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from keepstep.client.job import ask
from keepstep.errors import KeepstepError
from keepstep.ledger.rundir import Address
from keepstep.tools.local_job import JobFailed
from tests.support.cluster import Ask
from tests.support.namespaces import enter_network

SUBNET = "10.231.77"
CONTROLLER, PORT = "ctl", 29400
_numbers = itertools.count()  # of the networks of this process


class NoNetworksError(KeepstepError):
    """Network namespaces cannot be made here; the text says why."""


@dataclass
class Network:
    """One bridge in a namespace of its own, and a namespace for each machine on it.

    What is lost is lost in the bridge, as in a switch: nobody is refused anything, and no sender learns of it.
    """

    tag: str
    hosts: dict[str, str] = field(default_factory=dict)

    def add(self, name: str) -> str:
        """A machine more. Returns its address."""
        number = len(self.hosts) + 1
        address = f"{SUBNET}.{number}"
        space, hub, port = self._space(name), self._space("hub"), f"p-{name}"
        _ip("netns", "add", space)
        _ip(*f"-n {hub} link add {port} type veth peer name eth0 netns {space}".split())
        _ip(*f"-n {hub} link set {port} master br0 up".split())
        _ip(*f"-n {space} link set eth0 address {_mac(number)}".split())
        _ip(*f"-n {space} addr add {address}/24 dev eth0".split())
        _ip(*f"-n {space} link set eth0 up".split())
        _ip(*f"-n {space} link set lo up".split())
        # Everybody knows everybody's address: who cannot answer a question for it can still be sent to.
        for other, theirs in self.hosts.items():
            self._introduce(space, theirs)
            self._introduce(self._space(other), address)
        self.hosts[name] = address
        return address

    def controller(self) -> dict[str, Any]:
        """How a `Cluster` starts its controller on a machine of its own, and reaches it there."""
        address = self.add(CONTROLLER)
        return {
            "bind": f"{address}:{PORT}",
            "controller_prefix": self.inside(CONTROLLER),
            "ask": self.ask(CONTROLLER),
        }

    def inside(self, name: str) -> tuple[str, ...]:
        """What stands before a command that is to run there."""
        return ("ip", "netns", "exec", self._space(name))

    def ask(self, name: str) -> Ask:
        """How to ask a controller from that machine: nobody else can reach it."""

        def from_there(address: Address, path: str) -> Any:
            with ThreadPoolExecutor(1, initializer=_enter, initargs=(self._space(name),)) as there:
                return there.submit(ask, address, path).result()

        return from_there

    def drop_from(self, name: str) -> None:
        """What that machine sends to others is lost; it still hears them."""
        self._port(name, "learning off locked on")

    def drop_to(self, name: str) -> None:
        """What others send to that machine is lost; they still hear it."""
        self._port(name, "learning off flood off bcast_flood off mcast_flood off")

    def cut(self, name: str) -> None:
        """Both ways."""
        self._port(name, "learning off locked on flood off bcast_flood off mcast_flood off")

    def isolate(self, name: str) -> None:
        """What that machine sends is lost, unless it is for the controller: as if that had a network of its own."""
        for other in self.hosts.keys() - {name, CONTROLLER}:
            self._introduce(self._space(name), self.hosts[other], _mac(0))

    def rejoin(self, name: str) -> None:
        """The end of `isolate`."""
        for other in self.hosts.keys() - {name, CONTROLLER}:
            self._introduce(self._space(name), self.hosts[other])

    def heal(self, name: str) -> None:
        """As if nothing had been."""
        self._port(name, "learning on locked off flood on bcast_flood on mcast_flood on")

    def _port(self, name: str, settings: str) -> None:
        _bridge(*f"-n {self._space('hub')} link set dev p-{name} {settings}".split())
        # Where a machine is was learnt from what it sent.
        _ip(*f"-n {self._space('hub')} link set dev p-{name} type bridge_slave fdb_flush".split())

    def _introduce(self, space: str, address: str, mac: str = "") -> None:
        mac = mac or _mac(int(address.rpartition(".")[2]))
        _ip(*f"-n {space} neigh replace {address} lladdr {mac} dev eth0 nud permanent".split())

    def _space(self, name: str) -> str:
        return f"{self.tag}-{name}"


@contextlib.contextmanager
def network() -> Iterator[Network]:
    """A network of namespaces. Raises NoNetworksError where that is not allowed."""
    if os.geteuid() != 0 or shutil.which("ip") is None or shutil.which("bridge") is None:
        raise NoNetworksError("network namespaces need root and the commands `ip` and `bridge` (iproute2)")
    found = Network(f"ks{os.getpid()}-{next(_numbers)}")
    hub = found._space("hub")
    made = subprocess.run(["ip", "netns", "add", hub], capture_output=True, text=True)
    if made.returncode != 0:
        raise NoNetworksError(f"network namespaces cannot be made here: {made.stderr.strip()}")
    try:
        bridge = subprocess.run(
            ["ip", "-n", hub, "link", "add", "br0", "type", "bridge"], capture_output=True, text=True
        )
        if bridge.returncode != 0:
            raise NoNetworksError(f"a bridge cannot be made here: {bridge.stderr.strip()}")
        _ip("-n", hub, "link", "set", "br0", "up")
        yield found
    finally:
        for name in (*found.hosts, "hub"):
            subprocess.run(["ip", "netns", "del", found._space(name)], capture_output=True)


def _enter(space: str) -> None:
    """Move the calling thread, and no other, into a namespace."""
    with open(f"/run/netns/{space}") as there:
        enter_network(there.fileno())


def _mac(number: int) -> str:
    return f"02:00:00:00:00:{number:02x}"


def _ip(*words: str) -> None:
    _tool("ip", *words)


def _bridge(*words: str) -> None:
    _tool("bridge", *words)


def _tool(*words: str) -> None:
    done = subprocess.run(words, capture_output=True, text=True)
    if done.returncode != 0:
        raise JobFailed(f"{' '.join(words)}: {done.stderr.strip()}")
