"""Simulated hosts in network namespaces, with partitions that drop packets silently.

Tests and benchmarks use this with `cluster`. It needs root and the `ip` and `bridge` commands (iproute2).
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, TypeVar

from keepstep.client.job import get_json
from keepstep.errors import KeepstepError
from keepstep.tools.local_job import JobFailed
from tests.support.cluster import Ask
from tests.support.namespaces import enter_network

SUBNET = "10.231.77"
CONTROLLER, PORT = "ctl", 29400
_numbers = itertools.count()  # numbers this process's networks
T = TypeVar("T")


class NetworkUnavailableError(KeepstepError):
    """Network namespaces cannot be created on this machine."""


@dataclass
class Namespaces:
    """Network namespaces whose names are unique to this process. `hosts` has the address of each host."""

    tag: str = field(default_factory=lambda: f"ks{os.getpid()}-{next(_numbers)}")
    hosts: dict[str, str] = field(default_factory=dict)

    def space(self, name: str) -> str:
        """Return the name of a host's or switch's namespace."""
        return f"{self.tag}-{name}"

    def inside(self, name: str) -> tuple[str, ...]:
        """Return the command prefix that runs a command on this host."""
        return ("ip", "netns", "exec", self.space(name))

    def call(self, name: str, function: Callable[..., T], *args: Any) -> T:
        """Call `function` on this host. The sockets and processes that it creates stay there."""
        with ThreadPoolExecutor(1, initializer=_enter, initargs=(self.space(name),)) as there:
            return there.submit(function, *args).result()

    def ask(self, name: str) -> Ask:
        """Return a function that queries the controller from this host, as it is unreachable from outside."""
        return lambda address, path: self.call(name, get_json, address, path)

    def sent_bytes(self, name: str) -> dict[str, int]:
        """Return what a host has sent on each interface."""
        links = json.loads(run_tool("ip", "-n", self.space(name), "-json", "-stats", "link"))
        return {link["ifname"]: link["stats64"]["tx"]["bytes"] for link in links}

    def controller_on(self, name: str) -> dict[str, Any]:
        """Return the `Cluster` arguments that run the controller on this host."""
        return {
            "bind": f"{self.hosts[name]}:{PORT}",
            "controller_prefix": self.inside(name),
            "get_json": self.ask(name),
        }

    @contextlib.contextmanager
    def created(self, *names: str) -> Iterator[None]:
        """Create namespaces, and finally delete them and those of all hosts.

        Raises:
            NetworkUnavailableError: If this machine does not allow it.
        """
        if os.geteuid() != 0 or shutil.which("ip") is None or shutil.which("bridge") is None:
            raise NetworkUnavailableError(
                "network namespaces need root and the commands `ip` and `bridge` (iproute2)"
            )
        try:
            try:
                run_tool("ip", "-batch", "-", lines=[f"netns add {self.space(name)}" for name in names])
            except JobFailed as error:
                raise NetworkUnavailableError(f"cannot create a network namespace: {error}") from None
            yield
        finally:
            lines = [f"netns del {self.space(name)}" for name in {*self.hosts, *names}]
            with contextlib.suppress(JobFailed):
                run_tool("ip", "-force", "-batch", "-", lines=lines)


class Network(Namespaces):
    """A bridge in its own namespace, and one namespace per attached host.

    Packets are dropped in the bridge, as in a switch, so senders get no error.
    """

    def add(self, name: str) -> str:
        """Add a host and return its address."""
        number = len(self.hosts) + 1
        address = f"{SUBNET}.{number}"
        space, hub, port = self.space(name), self.space("hub"), f"p-{name}"
        _ip("netns", "add", space)
        _ip(*f"-n {hub} link add {port} type veth peer name eth0 netns {space}".split())
        _ip(*f"-n {hub} link set {port} master br0 up".split())
        _ip(*f"-n {space} link set eth0 address {_mac(number)}".split())
        _ip(*f"-n {space} addr add {address}/24 dev eth0".split())
        _ip(*f"-n {space} link set eth0 up".split())
        _ip(*f"-n {space} link set lo up".split())
        # Use static ARP entries, so that a host that cannot answer ARP requests still receives packets.
        for other, theirs in self.hosts.items():
            self._set_neighbor(space, theirs)
            self._set_neighbor(self.space(other), address)
        self.hosts[name] = address
        return address

    def controller(self) -> dict[str, Any]:
        """Add a host for the controller, and return the `Cluster` arguments that use it."""
        self.add(CONTROLLER)
        return self.controller_on(CONTROLLER)

    def limit(self, name: str, mbit_s: float, *, burst_kb: int = 256) -> None:
        """Limit the rate at which this host sends to the others. The queue holds one burst and 20 ms of traffic."""
        shaper = f"tbf rate {mbit_s}mbit burst {burst_kb}k latency 20ms"
        run_tool(*f"tc -n {self.space(name)} qdisc replace dev eth0 root {shaper}".split())

    def drop_from(self, name: str) -> None:
        """Drop packets from this host. It can still receive."""
        self._port(name, "learning off locked on")

    def drop_to(self, name: str) -> None:
        """Drop packets to this host. It can still send."""
        self._port(name, "learning off flood off bcast_flood off mcast_flood off")

    def cut(self, name: str) -> None:
        """Drop packets in both directions."""
        self._port(name, "learning off locked on flood off bcast_flood off mcast_flood off")

    def isolate(self, name: str) -> None:
        """Drop packets from this host to all but the controller, as if that had a separate network."""
        for other in self.hosts.keys() - {name, CONTROLLER}:
            self._set_neighbor(self.space(name), self.hosts[other], _mac(0))

    def rejoin(self, name: str) -> None:
        """Undo `isolate`."""
        for other in self.hosts.keys() - {name, CONTROLLER}:
            self._set_neighbor(self.space(name), self.hosts[other])

    def heal(self, name: str) -> None:
        """Undo `cut`, `drop_from` and `drop_to`."""
        self._port(name, "learning on locked off flood on bcast_flood on mcast_flood on")

    @contextlib.contextmanager
    def split(self, names: Collection[str]) -> Iterator[None]:
        """Let these hosts reach only each other for a while, as if their switch had lost its uplink."""
        batch = ("ip", "-n", self.space("hub"), "-batch", "-")
        moves = [f"link set p-{name} master br1" for name in names]
        run_tool(*batch, lines=["link add br1 up type bridge", *moves])
        try:
            yield
        finally:
            returns = [f"link set p-{name} master br0" for name in names]
            run_tool(*batch, lines=[*returns, "link del br1"])

    def _port(self, name: str, settings: str) -> None:
        _bridge(*f"-n {self.space('hub')} link set dev p-{name} {settings}".split())
        # Flush the MAC addresses that the bridge has learned on this port.
        _ip(*f"-n {self.space('hub')} link set dev p-{name} type bridge_slave fdb_flush".split())

    def _set_neighbor(self, space: str, address: str, mac: str = "") -> None:
        mac = mac or _mac(int(address.rpartition(".")[2]))
        _ip(*f"-n {space} neigh replace {address} lladdr {mac} dev eth0 nud permanent".split())


@contextlib.contextmanager
def network() -> Iterator[Network]:
    """Create an empty network. Raises NetworkUnavailableError if that is not allowed."""
    found = Network()
    hub = found.space("hub")
    with found.created("hub"):
        bridge = subprocess.run(
            ["ip", "-n", hub, "link", "add", "br0", "type", "bridge"], capture_output=True, text=True
        )
        if bridge.returncode != 0:
            raise NetworkUnavailableError(f"cannot create a bridge: {bridge.stderr.strip()}")
        _ip("-n", hub, "link", "set", "br0", "up")
        yield found


def _enter(space: str) -> None:
    """Move only the calling thread into a namespace."""
    with open(f"/run/netns/{space}") as there:
        enter_network(there.fileno())


def _mac(number: int) -> str:
    return f"02:00:00:00:00:{number:02x}"


def _ip(*args: str) -> None:
    run_tool("ip", *args)


def _bridge(*args: str) -> None:
    run_tool("bridge", *args)


def run_tool(*args: str, lines: Iterable[str] = ()) -> str:
    """Run a command with `lines` as its input, and return its output."""
    done = subprocess.run(args, input="".join(f"{line}\n" for line in lines), capture_output=True, text=True)
    if done.returncode != 0:
        raise JobFailed(f"{' '.join(args)}: {done.stderr.strip()}")
    return done.stdout
