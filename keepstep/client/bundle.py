"""Collect an incident's diagnostics from every node into one archive.

While the job runs, the nodes are queried one at a time through the controller. After it has ended, the
diagnostics come from the local run directory, where the controller saved them. A node's data stays in memory
only until it is written.
"""

from __future__ import annotations

import json
import os
import tarfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote

from keepstep.agent.diagnostics import bundle
from keepstep.client.clocks import Corrector, with_corrected_times
from keepstep.client.job import Job, RemoteJob, RequestFailed, fetch
from keepstep.client.views.incident import format_incident
from keepstep.errors import UsageError
from keepstep.inputs.redaction import Redactor
from keepstep.ledger.rundir import RunDirectory
from keepstep.system.paths import is_dir

MAX_NODE_ARCHIVE_BYTES = 32 << 20
NODE_TIMEOUT_S = 30.0


def make_bundle(run: Job, incident: Mapping[str, Any], out: Path) -> list[str]:
    """Write the archive and return the lines of a summary for the user. Raises UsageError if it cannot be written."""
    number = int(incident["number"])
    incident = with_corrected_times(incident, run)
    collected = _Collector(run, incident)
    address = run.address()
    redactor = Redactor(*([address.token] if address else []))
    redactor.learn(os.environ)
    summary = redactor.clean_text(format_incident(incident, redactor.clean_text) + "\n")
    redacted = json.loads(redactor.clean_text(json.dumps(incident)))
    draft = out.with_name(f".{out.name}.{os.getpid()}")
    try:
        left_out = bundle.write_bundle(draft, f"incident-{number}", summary, redacted, collected.parts())
        draft.rename(out)
    except OSError as error:
        draft.unlink(missing_ok=True)
        raise UsageError(f"cannot write {out}: {error.strerror or error}") from None
    lines = [f"{out}: incident {number}, diagnostics from {_format_nodes(collected.nodes)}"]
    lines += [f"  missing {node}: {why}" for node, why in collected.missing.items()]
    lines += [f"  {note}" for note in collected.clock_notes]
    if left_out:
        lines.append(f"  {len(left_out)} files did not fit (listed in LEFT_OUT.txt)")
    return lines


class _Collector:
    """Fetches each node's files in turn and records which nodes are missing."""

    def __init__(self, run: Job, incident: Mapping[str, Any]) -> None:
        self.nodes: list[str] = []
        self.missing: dict[str, str] = {}
        self.clock_notes: list[str] = []
        self._corrector = Corrector(run, self.clock_notes.append)
        self._run = run
        self._number = int(incident["number"])
        reports = (incident.get("gathered") or {}).get("nodes") or []
        self._node_reports = {str(node["node"]): node for node in reports}
        here = None if isinstance(run, RemoteJob) else bundle.incident_folder(run.path, self._number)
        local = [folder.name for folder in here.iterdir() if is_dir(folder)] if here and is_dir(here) else []
        self._node_names = list(dict.fromkeys([*(str(node["node"]) for node in reports), *sorted(local)]))

    def parts(self) -> Iterator[tuple[str, bytes, float]]:
        for node in self._node_names:
            try:
                for name, data, modified_s in bundle.unpack_node(self._fetch_node(node)):
                    if self._corrector and name.endswith("/collectives.json"):
                        data = _with_corrected_calls(data, node, self._corrector)
                    yield f"{node}/{name}", data, modified_s
                self.nodes.append(node)
            except (RequestFailed, OSError, tarfile.TarError, EOFError) as error:
                self.missing[node] = str(error)

    def _location_hint(self, node: str) -> str:
        """Explain where the diagnostics of a node that cannot be queried are."""
        if why := self._node_reports.get(node, {}).get("error"):
            return f"it saved no diagnostics ({why})"
        folder = bundle.node_folder(Path(), self._number, node)
        return f"its diagnostics are on that node, in {folder}/ of its run directory"

    def _saved_copy(self, run: RunDirectory, node: str) -> bytes:
        """Return the copy that the controller saved before the node left."""
        try:
            return run.diagnostics_path(self._number, node).read_bytes()
        except FileNotFoundError:
            raise RequestFailed(self._location_hint(node)) from None

    def _fetch_node(self, node: str) -> bytes:
        """Read a node's archive locally (one node, or a shared directory), or else through the controller."""
        address = self._run.address()
        if not isinstance(self._run, RemoteJob):
            try:
                return bundle.pack_node(self._run.path, self._number, node)
            except FileNotFoundError:
                if address is None:
                    return self._saved_copy(self._run, node)
        assert address is not None
        path = f"/api/incidents/{self._number}/evidence/{quote(node, safe='')}"
        try:
            return fetch(address, path, MAX_NODE_ARCHIVE_BYTES, NODE_TIMEOUT_S)
        except RequestFailed as error:
            if self._node_reports.get(node, {}).get("folder") is None:
                raise
            raise RequestFailed(f"{error}; {self._location_hint(node)}") from None


def _with_corrected_calls(data: bytes, node: str, corrector: Corrector) -> bytes:
    """Add `corrected_entered_s` to each call of a flight recorder. A damaged file is left as it is."""
    try:
        groups = json.loads(data)
        for group in groups:
            for call in group["calls"]:
                call["corrected_entered_s"] = corrector.correct_s(node, float(call["entered_s"]))
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
        return data
    return (json.dumps(groups, indent=1) + "\n").encode()


def _format_nodes(nodes: list[str]) -> str:
    if not nodes:
        return "no node (ledger data only)"
    return ", ".join(nodes) if len(nodes) <= 8 else f"{len(nodes)} nodes"
