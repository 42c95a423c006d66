"""A routed leaf-spine fabric of network namespaces, with per-flow ECMP and faults on directed links.

`rail_fabric` attaches the same hosts to several such networks.
Tests and benchmarks use this, alone or with `cluster`. It needs root, iproute2 and nftables.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import subprocess
import sys
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, TypeVar

from tests.support.network import Namespaces, NetworkUnavailableError, run_tool

ROUTER_SETTINGS = {
    "ipv4/ip_forward": 1,
    # Hash the 5-tuple. Policy 1 would reuse the sender's socket hash, which survives a veth.
    "ipv4/fib_multipath_hash_policy": 3,
    "ipv4/fib_multipath_hash_fields": 0x37,
    "ipv4/conf/all/rp_filter": 0,
    "ipv4/conf/default/rp_filter": 0,
    "ipv4/icmp_errors_use_inbound_ifaddr": 1,
    "ipv4/icmp_ratemask": 0,
}
CORRUPTED_BYTE = 40  # offset in the UDP payload
Protocol = Literal["tcp", "udp"]
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Wire:
    """One direction of a cable. `index` numbers parallel cables."""

    source: str
    target: str
    index: int
    source_address: str
    target_address: str
    source_interface: str
    target_interface: str

    @property
    def cable(self) -> frozenset[str]:
        return frozenset((self.source_address, self.target_address))


class Fabric(Namespaces):
    """Hosts spread evenly, in order, over leaves `l0`, `l1`, ..., each cabled to spines `s0`, `s1`, ...

    Loss and corruption happen at the receiving end of a wire, so senders get no error.

    Args:
        name: For one of several networks, the hosts' interface, which also starts the switches' names.
        plane: Numbers those networks. The first has the hosts' default route.
    """

    def __init__(
        self, hosts: Sequence[str], leaves: int, spines: int, parallel: int, name: str = "", plane: int = 0
    ) -> None:
        super().__init__()
        self.name, self._plane = name, plane
        self.subnet = f"10.{2 * plane + 1}.0.0/16"  # of the hosts
        prefix = name and f"{name}-"
        self.leaves = tuple(f"{prefix}l{number}" for number in range(leaves))
        self.spines = tuple(f"{prefix}s{number}" for number in range(spines))
        self.leaf_of = {host: self.leaves[number * leaves // len(hosts)] for number, host in enumerate(hosts)}
        self.wires: list[Wire] = []
        for number, host in enumerate(hosts):
            self.hosts[host] = self._add_cable(host, self.leaf_of[host], 0, f"10.{2 * plane + 1}.{number}", 1)
        for number, leaf in enumerate(self.leaves):
            for port in range(spines * parallel):
                spine, index = divmod(port, parallel)
                self._add_cable(leaf, self.spines[spine], index, f"10.{2 * plane + 2}.{number}", 2 * port)
        self._rules: dict[tuple[Wire, str], list[str]] = {}
        self._limited: set[Wire] = set()
        self._down: set[frozenset[str]] = set()
        self._senders: list[subprocess.Popen[bytes]] = []

    # ---- ground truth ----

    def wire(self, source: str, target: str, index: int = 0) -> Wire:
        return next(
            one for one in self.wires if (one.source, one.target, one.index) == (source, target, index)
        )

    def uplink(self, host: str) -> Wire:
        return self.wire(host, self.leaf_of[host])

    def downlink(self, host: str) -> Wire:
        return self.wire(self.leaf_of[host], host)

    def wire_to(self, address: str) -> Wire:
        """Return the wire that arrives at `address`, such as a hop of a trace. Its target owns the address."""
        return next(one for one in self.wires if one.target_address == address)

    def hosts_of(self, leaf: str) -> tuple[str, ...]:
        return tuple(host for host in self.hosts if self.leaf_of[host] == leaf)

    def addresses(self, device: str) -> tuple[str, ...]:
        return tuple(one.target_address for one in self.wires if one.target == device)

    def path(self, source: str, target: str, source_port: int, target_port: int) -> tuple[Wire, ...]:
        """Ask the routers which wires a UDP flow takes."""
        flow = f"{self.hosts[target]} from {self.hosts[source]} ipproto udp sport {source_port} dport {target_port}"
        path = [self.uplink(source)]
        while (last := path[-1]).target != self.leaf_of[target]:
            answer = run_tool(
                *f"ip -j -n {self.space(last.target)} route get {flow} iif {last.target_interface}".split()
            )
            path.append(self.wire_to(json.loads(answer)[0]["gateway"]))
        return (*path, self.downlink(target))

    def write_topology(self, path: Path) -> Path:
        """Write a topology file in Keepstep's format, with the switches' addresses."""
        lines = [f"switch {one} addresses={','.join(self.addresses(one))}" for one in self.spines]
        lines += [
            f"switch {one} addresses={','.join(self.addresses(one))} hosts={','.join(self.hosts_of(one))}"
            for one in self.leaves
        ]
        if self.spines:
            lines.append(f"link {','.join(self.leaves)} {','.join(self.spines)}")
        path.write_text("\n".join(lines) + "\n")
        return path

    def write_slurm_topology(self, path: Path) -> Path:
        """Write a Slurm topology.conf."""
        lines = [f"SwitchName={leaf} Nodes={','.join(self.hosts_of(leaf))}" for leaf in self.leaves]
        lines += [f"SwitchName={spine} Switches={','.join(self.leaves)}" for spine in self.spines]
        path.write_text("\n".join(lines) + "\n")
        return path

    # ---- faults ----

    def lose(self, where: Wire | str, fraction: float) -> None:
        """Drop packets at random on a wire, or on all wires into a switch."""
        self._set_rules(where, "loss", [f"{_chance(fraction)} drop"])

    def corrupt(self, where: Wire | str, fraction: float) -> None:
        """Invert a byte of random UDP packets. TCP packets are dropped, as a veth skips their checksum."""
        byte = f"@th,{(8 + CORRUPTED_BYTE) * 8},8"
        self._set_rules(
            where,
            "corruption",
            [
                f"udp length > {8 + CORRUPTED_BYTE} {_chance(fraction)} {byte} set {byte} ^ 0xff",
                f"meta l4proto tcp {_chance(fraction)} drop",
            ],
        )

    def limit(self, wire: Wire, mbit_s: float, queue_ms: float = 8.0) -> None:
        """Limit a wire's rate. Packets that would wait longer than `queue_ms` are dropped.

        The queue is at the sending end. A prober does not see one on its own uplink, which precedes its
        transmit timestamps.
        """
        self._limited.add(wire)
        self._qdisc("replace", wire, f"tbf rate {mbit_s}mbit burst 16k latency {queue_ms}ms")

    def congest(self, wire: Wire, mbit_s: float = 20.0, queue_ms: float = 8.0, load: float = 1.2) -> None:
        """Limit a wire, and send `load` times its rate in UDP over that wire alone."""
        self.limit(wire, mbit_s, queue_ms)
        self._start_traffic(wire.source, wire.target, wire.target_address, "udp", 4, mbit_s * load)

    def traffic(
        self, source: str, target: str, protocol: Protocol = "tcp", *, flows: int = 4, mbit_s: float = 20.0
    ) -> None:
        """Send between two hosts: UDP at `mbit_s` in total, or TCP as fast as the `limit`s on the way allow."""
        self._start_traffic(source, target, self.hosts[target], protocol, flows, mbit_s)

    def take_down(self, wire: Wire) -> None:
        """Take a cable down in both directions, and route around it."""
        self._down.add(wire.cable)
        self._ip(wire.source, [f"link set {wire.source_interface} down"])
        self._route()

    def stop_traffic(self) -> None:
        while self._senders:
            with self._senders.pop() as sender:
                sender.kill()

    def heal(self) -> None:
        """Stop the cross traffic, and undo all faults and limits."""
        self.stop_traffic()
        devices = {wire.target for wire, _ in self._rules}
        self._rules.clear()
        for device in devices:
            self._load_rules(device)
        while self._limited:
            self._qdisc("del", self._limited.pop())
        if self._down:
            for wire in self.wires:
                if wire.cable in self._down:
                    self._ip(wire.source, [f"link set {wire.source_interface} up", _neighbor(wire)])
            self._down.clear()
            self._route()

    # ---- construction ----

    def build(self, *, offload: bool) -> None:
        """Cable and configure the namespaces, which must exist."""
        segments = "" if offload else "gso_max_segs 1"
        ends = [
            f"{wire.source_interface} netns {self.space(wire.source)} address {_mac(wire.source_address)} {segments}"
            for wire in self.wires
        ]
        pairs = zip(ends[::2], ends[1::2], strict=True)
        run_tool(
            "ip", "-batch", "-", lines=[f"link add {one} type veth peer name {two}" for one, two in pairs]
        )
        for device in (*self.hosts, *self.leaves, *self.spines):
            self.call(device, _configure, device, device not in self.hosts)
            lines = ["link set lo up"]
            for wire in self._wires_from(device):
                lines += [
                    f"addr add {wire.source_address}/31 dev {wire.source_interface}",
                    f"link set {wire.source_interface} up",
                    _neighbor(wire),
                ]
            self._ip(device, lines)
        self._route()

    def _add_cable(self, lower: str, upper: str, index: int, prefix: str, number: int) -> str:
        near, far, interface = f"{prefix}.{number}", f"{prefix}.{number ^ 1}", f"e{len(self.wires) // 2}"
        below = self.name if self.name and lower in self.leaf_of else interface
        self.wires += [
            Wire(lower, upper, index, near, far, below, interface),
            Wire(upper, lower, index, far, near, interface, below),
        ]
        return near

    def _wires_from(self, device: str) -> list[Wire]:
        return [wire for wire in self.wires if wire.source == device and wire.cable not in self._down]

    def _route(self) -> None:
        """Install the routes that a routing protocol would converge on."""
        for device in (*self.hosts, *self.leaves, *self.spines):
            lines = []
            for prefix, wires in self._routes(device).items():
                hops = " ".join(
                    f"nexthop via {wire.target_address} dev {wire.source_interface}" for wire in wires
                )
                lines.append(
                    f"route replace {prefix} {hops}" if hops else f"route replace unreachable {prefix}"
                )
            self._ip(device, lines)

    def _routes(self, device: str) -> dict[str, list[Wire]]:
        wires = self._wires_from(device)
        if device in self.hosts:
            return {self.subnet if self._plane else "default": wires}
        routes = {}
        for host, leaf in self.leaf_of.items():
            if leaf != device:
                nearer = {leaf} | {
                    wire.target for wire in self._wires_from(leaf) if wire.target in self.spines
                }
                routes[self.hosts[host]] = [wire for wire in wires if wire.target in nearer]
        return routes

    def _set_rules(self, where: Wire | str, kind: str, rules: list[str]) -> None:
        wires = [where] if isinstance(where, Wire) else [wire for wire in self.wires if wire.target == where]
        self._rules.update({(wire, kind): rules for wire in wires})
        self._load_rules(wires[0].target)

    def _load_rules(self, device: str) -> None:
        table = f"ip faults{self._plane}"
        lines = [
            f"add table {table}",
            f"flush table {table}",
            f"add chain {table} in {{ type filter hook prerouting priority raw; }}",
        ]
        for (wire, _), rules in self._rules.items():
            if wire.target == device:
                lines += [f'add rule {table} in iifname "{wire.target_interface}" {rule}' for rule in rules]
        run_tool(*self.inside(device), "nft", "-f", "-", lines=lines)

    def _start_traffic(
        self, source: str, target: str, address: str, protocol: Protocol, flows: int, mbit_s: float
    ) -> None:
        with contextlib.ExitStack() as stack:

            def open_socket(device: str) -> socket.socket:
                kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
                made = stack.enter_context(self.call(device, socket.socket, socket.AF_INET, kind))
                made.settimeout(60)
                return made

            sink = open_socket(target)  # with UDP, nobody reads it: it only prevents ICMP errors
            sink.bind((address, 0))
            if protocol == "tcp":
                sink.listen()
            descriptors = []
            for _ in range(flows):
                sender = open_socket(source)
                if protocol == "tcp":  # fills queues, unlike BBR
                    sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
                sender.connect(sink.getsockname())
                descriptors.append(sender.fileno())
                if protocol == "tcp":
                    descriptors.append(stack.enter_context(sink.accept()[0]).fileno())
            script = Path(__file__).with_name("cross_traffic.py")
            arguments = [protocol, *([mbit_s] if protocol == "udp" else []), *descriptors]
            self._senders.append(
                subprocess.Popen(
                    [sys.executable, "-I", "-S", script, *map(str, arguments)],
                    stdin=subprocess.PIPE,
                    pass_fds=[sink.fileno(), *descriptors],
                )
            )

    def _ip(self, device: str, lines: list[str]) -> None:
        run_tool("ip", "-n", self.space(device), "-batch", "-", lines=lines)

    def _qdisc(self, action: str, wire: Wire, qdisc: str = "") -> None:
        run_tool(
            *f"tc -n {self.space(wire.source)} qdisc {action} dev {wire.source_interface} root {qdisc}".split()
        )


class RailFabric(Namespaces):
    """Hosts on a management network (`mgmt0`, one switch) and on separate rails (`rail0`, `rail1`, ...).

    `hosts` has the management addresses. Inject faults through `management` and `rails`.
    """

    def __init__(self, hosts: Sequence[str], rails: int, leaves: int, spines: int) -> None:
        super().__init__()
        self.management = Fabric(hosts, 1, 0, 1, "mgmt0")
        self.rails = [Fabric(hosts, leaves, spines, 1, f"rail{rail}", rail + 1) for rail in range(rails)]
        self.planes = [self.management, *self.rails]
        self.hosts = self.management.hosts
        for plane in self.planes:
            plane.tag = self.tag

    def heal(self) -> None:
        for plane in self.planes:
            plane.heal()


@contextlib.contextmanager
def fabric(
    hosts: int | Sequence[str] = 4,
    *,
    leaves: int = 2,
    spines: int = 2,
    parallel: int = 1,
    offload: bool = True,
) -> Iterator[Fabric]:
    """Create a fabric.

    Args:
        hosts: The hosts' names, or their number for `h0`, `h1`, ...
        parallel: Cables between each leaf and each spine.
        offload: Whether TCP sends up to 64 KB as one packet. Without it, loss applies to each segment as on
            a real link, and TCP needs more CPU time.

    Raises:
        NetworkUnavailableError: If this machine does not allow it.
    """
    made = Fabric(_host_names(hosts), leaves, spines, parallel)
    with _built([made], offload):
        yield made


@contextlib.contextmanager
def rail_fabric(
    hosts: int | Sequence[str] = 4, *, rails: int = 2, leaves: int = 2, spines: int = 1, offload: bool = True
) -> Iterator[RailFabric]:
    """Like `fabric`, with a management network and `rails` networks of `leaves` and `spines` each."""
    made = RailFabric(_host_names(hosts), rails, leaves, spines)
    with _built(made.planes, offload):
        yield made


def _host_names(hosts: int | Sequence[str]) -> Sequence[str]:
    return [f"h{number}" for number in range(hosts)] if isinstance(hosts, int) else hosts


@contextlib.contextmanager
def _built(planes: Sequence[Fabric], offload: bool) -> Iterator[None]:
    if shutil.which("nft") is None or shutil.which("tc") is None:
        raise NetworkUnavailableError("a fabric needs the commands `nft` (nftables) and `tc` (iproute2)")
    switches = [switch for plane in planes for switch in (*plane.leaves, *plane.spines)]
    with planes[0].created(*planes[0].hosts, *switches), contextlib.ExitStack() as stack:
        for plane in planes:
            stack.callback(plane.stop_traffic)
            plane.build(offload=offload)
        yield


def fabric_or_skip(
    hosts: int | Sequence[str] = 4, **options: int
) -> contextlib.AbstractContextManager[Fabric]:
    """Like `fabric`, but if that is unavailable, end the running test with the reason."""
    return _or_skip(fabric(hosts, **options))  # type: ignore[arg-type]


def rail_fabric_or_skip(
    hosts: int | Sequence[str] = 4, **options: int
) -> contextlib.AbstractContextManager[RailFabric]:
    """Like `rail_fabric`, but if that is unavailable, end the running test with the reason."""
    return _or_skip(rail_fabric(hosts, **options))  # type: ignore[arg-type]


@contextlib.contextmanager
def _or_skip(network: contextlib.AbstractContextManager[T]) -> Iterator[T]:
    from tests.support.needs import skip_or_fail  # benchmarks do not need pytest

    with contextlib.ExitStack() as stack:
        try:
            made = stack.enter_context(network)
        except NetworkUnavailableError as error:
            skip_or_fail("nftables" if shutil.which("nft") is None else "iproute2", str(error))
        yield made


def _configure(device: str, is_switch: bool) -> None:
    """Set the kernel parameters of the calling thread's namespace."""
    root = Path("/proc/sys/net")
    with contextlib.suppress(FileNotFoundError):
        (root / "ipv6/conf/all/disable_ipv6").write_text("1")
    if not is_switch:
        # A rail's spines answer traces from addresses that only the default route covers.
        for setting in root.glob("ipv4/conf/*/rp_filter"):
            setting.write_text("0")
        return
    try:
        for name, value in ROUTER_SETTINGS.items():
            (root / name).write_text(str(value))
    except OSError as error:
        raise NetworkUnavailableError(f"cannot configure a router: {error}") from None
    # Before Linux 6.11 all switches share one random seed, so they choose alike among parallel cables.
    with contextlib.suppress(FileNotFoundError):
        (root / "ipv4/fib_multipath_hash_seed").write_text(str(zlib.crc32(device.encode()) >> 1))


def _chance(fraction: float) -> str:
    return f"numgen random mod 1000000 < {round(fraction * 1e6)}" if fraction < 1 else ""


def _neighbor(wire: Wire) -> str:
    """Return the command for a static ARP entry, which a full queue cannot disturb."""
    return f"neigh replace {wire.target_address} lladdr {_mac(wire.target_address)} dev {wire.source_interface} nud permanent"


def _mac(address: str) -> str:
    return "02:00:" + socket.inet_aton(address).hex(":")
