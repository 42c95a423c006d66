"""Read the faults of peers that the stub has recorded, and provide the variables that turn them on."""

from __future__ import annotations

import contextlib
import dataclasses
import struct
from collections.abc import Iterator
from pathlib import Path

SWITCH = "CUDA_STUB_PEER_FAULTS"
NVML_MOCK = Path(__file__).parent / "nvml"  # on PYTHONPATH, it delivers the faults' Xids

# As in transfers.h and transfers.cpp
_MOVING = 1
_CAUSES = {4: "signal", 5: "exit", 6: "abort"}
_HEADER = struct.Struct("hh20x")  # stage and culprit
_MEMBER = struct.Struct("ii8x64s")


@dataclasses.dataclass(frozen=True)
class PeerFault:
    """A process has left a transfer by `cause`, which is "signal", "exit" or "abort".

    `gpus` are those of `node` that took part, numbered as without CUDA_VISIBLE_DEVICES.
    """

    cause: str
    pid: int
    node: str
    gpus: frozenset[int]


@dataclasses.dataclass(frozen=True)
class _Member:
    pid: int
    gpu: int
    node: str


def switch_on(folder: Path) -> dict[str, str]:
    """Create the folder for one job's faults, and return the variable that turns them on."""
    folder.mkdir(exist_ok=True)
    return {SWITCH: str(folder)}


def read_faults(folder: Path) -> list[PeerFault]:
    """Return the faults so far, oldest first. A process that has left several transfers at once has one for each."""
    faults = []
    for record in _records(folder):
        stage, position = _HEADER.unpack_from(record)
        members = [
            _Member(pid, gpu, node.rstrip(b"\0").decode())
            for pid, gpu, node in _MEMBER.iter_unpack(record[_HEADER.size :])
        ]
        if stage in _CAUSES:
            culprits = [members[position]]
        elif stage == _MOVING and not any(_is_running(member.pid) for member in members):
            culprits = members  # all were killed at once, so none could record it
        else:
            continue
        for culprit in culprits:
            gpus = frozenset(member.gpu for member in members if member.node == culprit.node)
            if len(gpus) > 1:
                faults.append(PeerFault(_CAUSES.get(stage, "signal"), culprit.pid, culprit.node, gpus))
    return faults


def _records(folder: Path) -> Iterator[bytes]:
    found = []
    for path in folder.glob("transfer-*"):
        with contextlib.suppress(FileNotFoundError):  # its transfer has ended well
            found.append((path.stat().st_mtime_ns, path.read_bytes()))
    return (record for _, record in sorted(found) if record)


def _is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False
