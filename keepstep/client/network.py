"""Query the fleet monitor of a job or of `keepstep monitor`: its API while it runs, or else its saved files."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from keepstep.client.job import (
    MAX_RESPONSE_BYTES,
    Job,
    NoSuchRoute,
    RemoteJob,
    RequestFailed,
    fetch,
    find_run,
)
from keepstep.client.network_shapes import first_problem
from keepstep.core.network.findings import Component, Device, FabricLink, NetworkFinding
from keepstep.errors import UsageError
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import read_text
from keepstep.ledger.rundir import DEFAULT_PARENT, AccessDeniedError, RunDirectory, newest_run
from keepstep.system.paths import exists, is_dir, is_file

SAVED_FOLDER = "net"
TURN_ON = "start the job with --net-monitor, or run `keepstep monitor` on each host"

Document = dict[str, Any]


class MonitorOffError(UsageError):
    """The job has no fleet monitor, or none that has saved measurements."""


def find_monitored_run(named: str | None) -> RunDirectory:
    """Return the given directory of a job or standalone monitor, or the newest one. Raises UsageError."""
    if named is not None:
        run = RunDirectory(Path(named)).latest()
        return run if _is_monitor(run) else find_run(named, None)
    runs = [run for path in DEFAULT_PARENT.glob("*/") if _is_monitor(run := RunDirectory(path).latest())]
    try:
        runs.append(newest_run())
    except AccessDeniedError:
        if not runs:
            raise
    except UsageError:
        if not runs:
            raise UsageError(
                f"no job or monitor found under {DEFAULT_PARENT}/: select one with --run DIR or --join "
                f"HOST:PORT; to measure the network, {TURN_ON}"
            ) from None
    return max(runs, key=lambda run: run.path.stat().st_mtime)


def _is_monitor(run: RunDirectory) -> bool:
    try:
        return is_dir(run.path / SAVED_FOLDER) or is_file(run.address_file)
    except PermissionError:
        return False


def network_document(job: Job, name: str) -> Document:
    """Return the `clocks`, `matrix` or `diagnosis` document.

    Adds `run_dir`, `live` (whether the monitor responded) and `silence` (why one that may be running did
    not). A saved document is `stale` unless the monitor ended in order.

    Raises:
        UsageError: If the monitor is off, or the document is invalid.
        RequestFailed: If the monitor does not respond and has saved nothing.
    """
    silence = None
    try:
        if (address := job.address()) is not None:
            text = fetch(address, f"/api/net/{name}", MAX_RESPONSE_BYTES).decode(errors="replace")
            return _parse(text, name, address.url) | {"run_dir": str(job), "live": True, "silence": None}
    except NoSuchRoute:
        raise MonitorOffError(f"the fleet monitor of {job} is off: {TURN_ON}") from None
    except (RequestFailed, AccessDeniedError) as error:
        if isinstance(job, RemoteJob) or not exists(_saved_file(job, name)):
            raise
        silence = str(error)
    assert isinstance(job, RunDirectory)
    file = _saved_file(job, name)
    if not exists(file):
        raise MonitorOffError(
            f"{job} has no network measurements: its fleet monitor was off, or stopped before it saved any; "
            f"to turn it on, {TURN_ON}"
        )
    document = _parse(read_text(file, limit_bytes=MAX_RESPONSE_BYTES), name, str(file))
    state = "ended" if document["state"] == "ended" else "stale"
    return document | {"state": state, "run_dir": str(job), "live": False, "silence": silence}


def _saved_file(run: RunDirectory, name: str) -> Path:
    return run.path / SAVED_FOLDER / f"{name}.json"


def _parse(text: str, name: str, where: str) -> Document:
    document: Document = parse_json(text, where)
    if (place := first_problem(name, document)) is not None:
        raise UsageError(
            f"{where}: {place} is missing or invalid; the document is damaged, or from another version of Keepstep"
        )
    return document


def coverage(matrix: Document) -> dict[str, Any]:
    """Return how much the last window measured, and the directions in which no probe arrived."""
    pairs = [pair for pair in matrix["pairs"] if pair["sent"]]
    cut = [pair for pair in pairs if pair["lost"] >= pair["sent"]]
    return {
        "directions": len(pairs),
        **{key: sum(pair[key] for pair in pairs) for key in ("sent", "lost", "corrupt")},
        "unreachable": [[pair["source"], pair["target"]] for pair in cut],
        "unreachable_networks": [pair.get("network", "") for pair in cut],
    }


def networks_of(matrix: Document) -> list[str]:
    """Return the names of the networks in a matrix document. A fleet's only network has none."""
    return sorted({pair.get("network", "") for pair in matrix["pairs"]} - {""})


def select_network(matrix: Document, name: str) -> Document:
    """Return a matrix document with the pairs of one network. Raises UsageError if it has only others."""
    if matrix["pairs"] and name not in (names := networks_of(matrix)):
        fix = f"choose one of {', '.join(names)}" if names else "omit it, because only one network is probed"
        raise UsageError(f"--network {name} has no measurements: {fix}")
    return matrix | {"pairs": [pair for pair in matrix["pairs"] if pair.get("network") == name]}


class Fabric:
    """The devices, links and findings of a diagnosis document, as objects."""

    def __init__(self, diagnosis: Document) -> None:
        self._devices = {one["name"]: Device(one["name"], one["kind"]) for one in diagnosis["devices"]}
        for host in diagnosis["hosts"]:
            self._devices.setdefault(host["host"], Device(host["host"], "host"))
        self.devices = list(self._devices.values())
        self.links = [self._link(link) for link in diagnosis["links"]]
        self.findings = [self._finding(finding) for finding in diagnosis["findings"]]
        self.unconfirmed = [self._finding(finding) for finding in diagnosis["unconfirmed"]]

    def _link(self, link: Mapping[str, Any]) -> FabricLink:
        source, target = (
            self._devices.get(link[end]) or Device(link[end], "switch") for end in ("source", "target")
        )
        return FabricLink(source, target, link["port"])

    def _component(self, one: Mapping[str, Any]) -> Component:
        return self._link(one) if one["kind"] == "link" else Device(one["name"], one["kind"])

    def _finding(self, one: Mapping[str, Any]) -> NetworkFinding:
        plain = ("symptom", "value", "score", "flows", "bad_flows", "probes", "lost", "windows")
        return NetworkFinding(
            component=self._component(one["component"]),
            alternatives=tuple(map(self._component, one["alternatives"])),
            hosts=tuple(one["hosts"]),
            **{key: one[key] for key in plain},
            **{key: one[key] for key in ("network", "used", "switch_port") if key in one},
        )
