"""Identifies RDMA ports, and applies NCCL's rules for selecting them.

A port's id is its name, such as "mlx5_3/1", followed on InfiniBand by a space and its GUID.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from keepstep.core.events import OTHERS, UNKNOWN
from keepstep.system.paths import exists

INTERFACES = Path("/sys/class/net")
_MAX_FILE_CHARS = 1 << 16
INFINIBAND = "InfiniBand"
_PCI_DEVICE = re.compile(r"[0-9a-f]+:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")


class RdmaPort:
    """The properties of the port at `path` in sysfs, kept in case it vanishes.

    Attributes:
        pci: The adapter's PCI device, which survives a renaming.
        is_virtual: Whether the adapter is an SR-IOV virtual function.
        best_rate: The highest rate so far, in Gb/s.
    """

    def __init__(self, path: Path) -> None:
        adapter = path.parent.parent
        self.path = path
        self.name = f"{adapter.name}/{path.name}"
        self.guid = port_guid(path)
        self.pci = (adapter / "device").resolve()
        self.is_virtual = exists(self.pci / "physfn")
        self.board = read_attribute(adapter / "board_id")
        self.layer = read_attribute(path / "link_layer")
        self.interfaces = [net for net in sorted(self.pci.glob("net/*")) if port_number(net) == path.name]
        self.was_active = False
        self.best_rate = 0.0

    def is_beside(self, gpu: Path) -> bool:
        """Return whether the adapter and a GPU are below the same PCIe switch."""
        return bool(_PCI_DEVICE.fullmatch(os.path.basename(os.path.commonpath([self.pci, gpu]))))


def read_attribute(path: Path) -> str:
    """Return a small file's text, or "" if it is missing or the driver refuses to read it."""
    try:
        with path.open(encoding="utf-8", errors="replace") as file:
            return file.read(_MAX_FILE_CHARS).strip()
    except OSError:
        return ""


def port_guid(port: Path) -> str:
    """Return the 16 hex digits of an InfiniBand port's GUID, or "" for another kind of port."""
    if read_attribute(port / "link_layer") != INFINIBAND:
        return ""
    guid = read_attribute(port / "gids" / "0").replace(":", "")[16:]
    return guid if re.fullmatch("[0-9a-f]{16}", guid) and int(guid, 16) else ""


def port_number(interface: Path) -> str:
    """Return the number of the adapter's port to which a network interface belongs."""
    index = read_attribute(interface / "dev_port")
    return str(int(index) + 1) if index.isdecimal() else "1"


def port_of_interface(interface: str, root: Path = INTERFACES) -> str:
    """Return the id of an IPoIB or RoCE interface's port, or the name of any other interface."""
    for port in (root / interface).glob(f"device/infiniband/*/ports/{port_number(root / interface)}"):
        return f"{port.parent.parent.name}/{port.name} {port_guid(port)}".strip()
    return interface


def nccl_selects(port: str, settings: Mapping[str, str]) -> bool:
    """Return whether NCCL may use the port with this name or id for RDMA."""
    if settings.get("NCCL_IB_DISABLE", "").strip("0 ").isdecimal():
        return False
    if settings.get("NCCL_NET", "").lower() == "socket":
        return False
    adapter, _, number = port.partition(" ")[0].partition("/")
    selection = settings.get("NCCL_IB_HCA", "")
    excludes, selection = selection.startswith("^"), selection.removeprefix("^")
    exact, selection = selection.startswith("="), selection.removeprefix("=")
    entries = [f"{entry}:".split(":") for entry in selection.split(",") if entry.partition(":")[0]]
    listed = not entries or any(
        (adapter == name if exact else adapter.startswith(name)) and wanted.strip() in ("", number)
        for name, wanted, *_ in entries
    )
    return listed != excludes


def unused_ports(
    ports: Sequence[RdmaPort], gpus: Sequence[Path], slots: int, settings: Mapping[str, str]
) -> dict[str, tuple[str, str]]:
    """Return, by name, the ports that the job does not use (OTHERS) or may not use (UNKNOWN), with the reason.

    Among the ports that its settings allow, NCCL gives each GPU the nearest and fastest. `gpus` are the PCI
    devices of the job's GPUs.
    """
    sockets = f"{settings.get('NCCL_SOCKET_IFNAME', '')},{settings.get('GLOO_SOCKET_IFNAME', '')}"
    prefixes = tuple(re.findall("[^=,]+", sockets))
    unused = {}
    for port in ports:
        if not nccl_selects(port.name, settings):
            has_sockets = any(interface.name.startswith(prefixes) for interface in port.interfaces)
            unused[port.name] = UNKNOWN if has_sockets else OTHERS, "NCCL's settings exclude this port"
    used = [port for port in ports if port.was_active and port.name not in unused]
    named = re.findall("[^=,:]+", settings.get("NCCL_IB_HCA", ""))

    def keep(kept: Sequence[RdmaPort], why: str) -> None:
        unused.update({port.name: (UNKNOWN, why) for port in used if port not in kept})
        used[:] = kept

    def keep_named_or(is_likely: Callable[[RdmaPort], bool]) -> None:
        kept = [port for port in used if is_likely(port) or port.name.partition("/")[0] in named]
        keep(kept, "this may be a storage port: list the job's adapters in NCCL_IB_HCA")

    if gpus and all(any(port.is_beside(gpu) for port in used) for gpu in gpus):
        keep([port for port in used if any(map(port.is_beside, gpus))], "the job's GPUs have nearer adapters")
    capacity: dict[str, float] = {}
    for port in used:
        capacity[port.layer] = capacity.get(port.layer, 0.0) + port.best_rate
    keep_named_or(lambda port: capacity[port.layer] == max(capacity.values()))
    fastest = max((port.best_rate for port in used), default=0.0)
    # A link that has lost half of its lanes is still a rail.
    keep_named_or(lambda port: 2 * port.best_rate >= fastest)
    if len(used) > slots:
        keep_named_or(lambda port: port.best_rate == fastest)
    if len(used) > slots:
        keep_named_or(lambda port: False)
    return unused
