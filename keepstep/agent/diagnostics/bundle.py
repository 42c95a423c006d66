"""Size-limited archives of an incident's diagnostics, per node and for the whole job.

Files that do not fit are listed by name. Secrets were already redacted when the files were written.
"""

from __future__ import annotations

import contextlib
import gzip
import io
import json
import re
import shutil
import tarfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from keepstep.agent.workers.log_files import tail
from keepstep.core import retention
from keepstep.system import private_files
from keepstep.system.paths import is_file

MAX_FILE_BYTES = 2 << 20
MAX_NODE_BYTES = 24 << 20  # before compression
MAX_NODE_ARCHIVE_BYTES = 6 << 20
MAX_BUNDLE_BYTES = 512 << 20
_SAFE_PART = re.compile(r"[A-Za-z0-9][A-Za-z0-9._ -]{0,127}")


def incident_folder(run_dir: Path, incident: int) -> Path:
    return run_dir / "evidence" / f"incident-{incident}"


def remove_old_folders(run_dir: Path, node: str) -> None:
    """Remove a node's files for all but the newest incidents."""
    names = (path.name.removeprefix("incident-") for path in run_dir.glob("evidence/incident-*"))
    for incident in sorted(map(int, filter(str.isdecimal, names)))[: -retention.KEPT_DUMPS]:
        shutil.rmtree(node_folder(run_dir, incident, node), ignore_errors=True)
        with contextlib.suppress(OSError):  # it has the files of other nodes
            incident_folder(run_dir, incident).rmdir()


def node_folder(run_dir: Path, incident: int, node: str) -> Path:
    """Return a node's directory for an incident. Nodes may share a run directory."""
    return incident_folder(run_dir, incident) / node


def pack_node(run_dir: Path, incident: int, node: str) -> bytes:
    """Archive a node's diagnostics, including those of suspected and dead workers. Raises FileNotFoundError."""
    folder = node_folder(run_dir, incident, node)
    if not is_file(folder / "node.json"):
        raise FileNotFoundError(f"node {node} has no diagnostics for incident {incident}")
    archive = Archive(MAX_NODE_BYTES, MAX_NODE_ARCHIVE_BYTES)
    for path, name in node_files(run_dir, folder):
        archive.add(name, tail(path, MAX_FILE_BYTES), path.stat().st_mtime)
    return archive.finish()


def node_files(run_dir: Path, folder: Path) -> Iterator[tuple[Path, str]]:
    """Yield a node's files with their archive names. Log tails follow the smaller, more useful files."""
    own = [path for path in folder.rglob("*") if is_file(path) and not path.is_symlink()]
    for path in sorted(own, key=lambda path: (path.suffix == ".tail", path)):
        yield path, str(path.relative_to(folder))
    for relative in _worker_folders(folder / "node.json"):
        for path in sorted((run_dir / relative).glob("*")):
            if is_file(path) and not path.is_symlink():
                yield path, f"{Path(relative).name}/{path.name}"


def _worker_folders(summary: Path) -> list[str]:
    try:
        folders: dict[str, list[str]] = json.loads(summary.read_text()).get("folders", {})
    except (OSError, ValueError):
        return []
    listed = [name for names in folders.values() for name in names]
    return [name for name in listed if re.fullmatch(r"evidence/worker-\d+-\d+", name)]


class Archive:
    """A size-limited .tar.gz in memory or in a file."""

    def __init__(self, max_bytes: int, max_archive_bytes: int, out: Path | None = None) -> None:
        self._max_bytes = max_bytes
        self._max_archive_bytes = max_archive_bytes
        self._bytes = 0
        self._target: Any = (
            io.BytesIO() if out is None else open(out, "wb", opener=private_files.secret_opener)  # noqa: SIM115
        )
        self._compressor = gzip.GzipFile(filename="", fileobj=self._target, mode="wb", compresslevel=6)
        self._tar = tarfile.open(fileobj=self._compressor, mode="w")  # noqa: SIM115 - closed by `finish`
        self.left_out: list[str] = []

    def add(self, name: str, data: bytes, modified_s: float | None = None) -> bool:
        """Add a file. If it does not fit, list it in `left_out` and return False."""
        # Text compresses well, so reserving half its size is enough.
        if (
            self._bytes + len(data) > self._max_bytes
            or self._target.tell() + len(data) // 2 > self._max_archive_bytes
        ):
            self.left_out.append(name)
            return False
        entry = tarfile.TarInfo(name)
        entry.size, entry.mode = len(data), 0o600
        entry.mtime = int(time.time() if modified_s is None else modified_s)
        self._tar.addfile(entry, io.BytesIO(data))
        self._compressor.flush()  # or the size of the target would leave out what gzip has buffered
        self._bytes += len(data)
        return True

    def finish(self) -> bytes:
        """Close the archive and return its bytes if it was built in memory."""
        if self.left_out:
            text = "These files did not fit:\n" + "\n".join(self.left_out[:10_000]) + "\n"
            entry = tarfile.TarInfo("LEFT_OUT.txt")
            entry.size, entry.mode, entry.mtime = len(text.encode()), 0o600, int(time.time())
            self._tar.addfile(entry, io.BytesIO(text.encode()))
        self._tar.close()
        self._compressor.close()
        data = self._target.getvalue() if isinstance(self._target, io.BytesIO) else b""
        self._target.close()
        return data


def unpack_node(archive: bytes) -> Iterator[tuple[str, bytes, float]]:
    """Yield each file's name, content and mtime, up to a size limit. Skips unsafe names and special files."""
    total = 0
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r:gz") as tar:
        for entry in tar:
            parts = entry.name.split("/")
            if not entry.isreg() or len(parts) > 4 or not all(_SAFE_PART.fullmatch(part) for part in parts):
                continue
            total += entry.size
            file = tar.extractfile(entry)
            if total > 2 * MAX_NODE_BYTES or file is None:
                return
            yield entry.name, file.read(), float(entry.mtime)


def write_bundle(
    out: Path, top: str, summary: str, incident: dict[str, Any], parts: Iterable[tuple[str, bytes, float]]
) -> list[str]:
    """Write an incident's archive: README.txt, the incident as recorded in the ledger, then the nodes' files.

    Returns the names of the files that did not fit. Raises OSError.
    """
    archive = Archive(MAX_BUNDLE_BYTES, MAX_BUNDLE_BYTES, out)
    archive.add(f"{top}/README.txt", summary.encode())
    archive.add(f"{top}/incident.json", (json.dumps(incident, indent=1) + "\n").encode())
    for name, data, modified_s in parts:
        archive.add(f"{top}/{name}", data, modified_s)
    archive.finish()
    return archive.left_out
