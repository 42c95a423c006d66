"""Identifies RDMA ports, and applies NCCL's rules for selecting them.

A port's id is its name, such as "mlx5_3/1", followed on InfiniBand by a space and its GUID.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

INTERFACES = Path("/sys/class/net")
NCCL_SYSTEM_FILE = Path("/etc/nccl.conf")
_MAX_FILE_CHARS = 1 << 16


def read_attribute(path: Path) -> str:
    """Return a small file's text, or "" if it is missing or the driver refuses to read it."""
    try:
        with path.open(encoding="utf-8", errors="replace") as file:
            return file.read(_MAX_FILE_CHARS).strip()
    except OSError:
        return ""


def port_guid(port: Path) -> str:
    """Return the 16 hex digits of an InfiniBand port's GUID, or "" for another kind of port."""
    if read_attribute(port / "link_layer") != "InfiniBand":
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


def nccl_settings(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return NCCL's variables. The environment overrides the user's file, which overrides the system's."""
    settings = {name: value for name, value in environ.items() if name.startswith("NCCL_")}
    user_file = Path(environ.get("NCCL_CONF_FILE") or f"{environ.get('HOME', '')}/.nccl.conf")
    for path in (user_file, NCCL_SYSTEM_FILE):
        for name, value in re.findall(r"^(NCCL_\w+)=(.*)", read_attribute(path), re.MULTILINE):
            settings.setdefault(name, value)
    return settings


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
