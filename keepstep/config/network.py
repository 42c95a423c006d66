"""The job's options for the fleet monitor."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keepstep.errors import UsageError
from keepstep.inputs.files import read_text
from keepstep.inputs.limits import MAX_TOPOLOGY_BYTES, MIB, format_bytes
from keepstep.monitor.network.paths.ibnetdiscover import condense
from keepstep.monitor.network.paths.topology import read_topology
from keepstep.system import private_files

MAX_JOB_TOPOLOGY_BYTES = 2 * MIB  # the failover state, which contains it, must fit into one message


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkOptions:
    """The options of `--net-monitor`.

    Attributes:
        topology: The content of the topology file, which a replacement controller may be unable to read.
        window_s: None lets the collector choose.
    """

    topology: str | None = field(default=None, repr=False)
    window_s: float | None = None


def resolve_network(settings: Mapping[str, Any]) -> NetworkOptions | None:
    """Return the monitor's options, or None if it is off. Raises UsageError."""
    if not settings["net_monitor"]:
        for key in ("net_topology", "net_window"):
            if settings[key] is not None:
                raise UsageError(f"--{key.replace('_', '-')} is set but --net-monitor is missing")
        return None
    path = settings["net_topology"]
    return NetworkOptions(
        topology=None if path is None else _read_valid(path), window_s=settings["net_window"]
    )


def save_topology(text: str, folder: Path) -> Path:
    """Write a copy of the topology into `folder`, and return its path. Raises OSError."""
    private_files.make_directory(folder)
    path = folder / "topology.conf"
    private_files.write(path, text)
    return path


def _read_valid(path: Path) -> str:
    """Read the file only once, because it may be a pipe, as in `<(scontrol show topology)`."""
    text = read_text(path, limit_bytes=MAX_TOPOLOGY_BYTES)
    try:
        with tempfile.TemporaryDirectory() as folder:
            copy = save_topology(text, Path(folder))
            try:
                if read_topology(copy).cables:
                    text = condense(text)
            except UsageError as error:
                raise UsageError(str(error).replace(str(copy), str(path))) from None
    except OSError as error:
        raise UsageError(f"cannot make a temporary copy of {path}: {error}") from None
    if len(text.encode()) > MAX_JOB_TOPOLOGY_BYTES:
        raise UsageError(f"{path} is larger than the limit of {format_bytes(MAX_JOB_TOPOLOGY_BYTES)}")
    return text
