"""Turn the nodes' reports into checks, and decide which GPU errors stop the test. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.core.events import OTHERS, SignalSeen
from keepstep.core.policy import xids
from keepstep.core.text import counted, size
from keepstep.tools.doctor.host import Check

PEER_ERROR = "peer_error"  # the kind of a signal for a CUDA error that came over NVLink
XID_SOURCES = {"nvml": "NVML", "kernel": "the kernel's log"}
MAX_SHOWN_EVENTS = 8

_FABRIC_XIDS = frozenset((xids.NVLINK, *xids.NVLINK5, *xids.AFTER_PEER_FAILURE))


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuEvent:
    """An error or a warning about a GPU or an NVSwitch.

    Attributes:
        job: The job that was running or had ended last, or "" before the first.
        time_s: The Unix time at which it was read.
        is_ours: Whether it may concern a GPU of the test.
        stops_test: Whether a further job or fault could harm the node.
    """

    host: str
    job: str
    time_s: float
    source: str
    name: str
    device: str
    detail: str
    is_ours: bool
    stops_test: bool

    @classmethod
    def of_signal(cls, signal: SignalSeen, job: str, time_s: float) -> GpuEvent:
        names = {
            "xid": f"Xid {signal.code}",
            "sxid": f"SXid {signal.code}",
            PEER_ERROR: "a CUDA error over NVLink",
        }
        is_ours = signal.whose != OTHERS
        return cls(
            host=signal.node,
            job=job,
            time_s=time_s,
            source=signal.source,
            name=names.get(signal.kind, signal.kind),
            device=signal.device,
            detail=signal.detail,
            is_ours=is_ours,
            stops_test=is_ours and _is_fabric_error(signal),
        )

    def __str__(self) -> str:
        place = f"{self.device} of {self.host}" if self.device else self.host
        when = f"in the job {self.job}" if self.job else "before the first job"
        return f"{self.name} on {place} {when}" + (f": {self.detail}" if self.detail else "")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    """A node's allocation, and all that it has seen so far.

    Attributes:
        gaps: For each source that may have missed Xids, the reason.
    """

    host: str
    cpus: float
    memory_bytes: int
    gaps: Mapping[str, str]
    events: Sequence[GpuEvent]

    @classmethod
    def of_json(cls, body: Mapping[str, Any]) -> NodeReport:
        return cls(**{**body, "events": [GpuEvent(**event) for event in body["events"]]})


def _is_fabric_error(signal: SignalSeen) -> bool:
    """A GPU that is lost or needs a reset counts too, because it takes its links with it."""
    if signal.kind == "xid":
        return signal.code in _FABRIC_XIDS or signal.severity == "critical"
    if signal.kind == "sxid":
        return signal.code not in xids.SXID_HARMLESS
    return signal.kind in (PEER_ERROR, "vanished")


def allocation(reports: Sequence[NodeReport], gpus_per_node: int) -> Check:
    """Warn if ranks must share a CPU. Each of them spins while it waits for its GPU."""
    cpus = min(report.cpus for report in reports)
    memory_bytes = min(report.memory_bytes for report in reports)
    found = f"{cpus:g} CPUs and {size(memory_bytes)} of host memory for the {counted(gpus_per_node, 'GPU')} of a node"
    is_short = cpus < gpus_per_node
    return Check(
        "allocation",
        "warning" if is_short else "ok",
        found + ("; the jobs will be slow, and may seem to hang" if is_short else ""),
        "ask for several CPUs per GPU, as with Slurm's --cpus-per-task or a pod's CPU limit",
        figures={"cpus_per_node": cpus, "memory_bytes_per_node": memory_bytes},
    )


def error_sources(reports: Sequence[NodeReport]) -> Check:
    """Say before the first job which errors the test will not see."""
    if not (gaps := _gaps(reports)):
        return Check("error sources", "ok", "NVML and the kernel's log are read")
    fixes = {
        "nvml": "NVML needs `pip install nvidia-ml-py`, and access to the driver's events",
        "kernel": "only the kernel's log has NVSwitch errors: afterwards, ask an administrator for `dmesg | grep Xid`",
    }
    missing = dict.fromkeys(source for report in reports for source in sorted(report.gaps))
    return Check("error sources", "warning", "\n".join(gaps), "; ".join(fixes[source] for source in missing))


def gpu_errors(
    reports: Sequence[NodeReport], first_error: GpuEvent | None, *, silent_nodes: Sequence[int] = ()
) -> Check:
    """Report the events of the whole test. `silent_nodes` have not reported since the last job."""
    name = "gpu errors"
    events = [event for report in reports for event in report.events if event.is_ours]
    events.sort(key=lambda event: event.time_s)
    first_error = first_error or next((event for event in events if event.stops_test), None)
    others = [str(event) for event in events if event != first_error]
    lines = others[:MAX_SHOWN_EVENTS]
    if len(others) > len(lines):
        lines.append(f"The archive has {len(others) - len(lines)} more.")
    if silent_nodes:
        lines.append(f"Nodes {list(silent_nodes)} did not report after the last job.")
    lines += _gaps(reports)

    if first_error is not None:
        fix = (
            f"start no job on {first_error.host} until its administrator has checked it: the cluster may cordon it, "
            "and `nvidia-smi -q` shows whether a GPU needs a reset. Do not repeat this test or kill ranks there. "
            "Attach the archive to a GPU report"
        )
        stopped = (
            "The test stopped at this fabric error: it started no further job, and injected no further fault."
        )
        return Check(name, "failed", "\n".join([str(first_error), stopped, *lines]), fix)
    if others:
        found = f"no fabric error was seen, but {counted(len(others), 'other event')}:"
        return Check(name, "warning", "\n".join([found, *lines]), "a kill can cause Xids 13, 31, 43 and 45")
    if lines:
        found = "none was seen, but some would have been missed:"
        return Check(
            name, "warning", "\n".join([found, *lines]), "ask an administrator for `dmesg | grep Xid`"
        )
    return Check(name, "ok", "NVML and the kernel's log had no Xid and no NVSwitch error")


def _gaps(reports: Sequence[NodeReport]) -> list[str]:
    """Return a sentence for each distinct gap."""
    hosts: dict[tuple[str, str], list[str]] = {}
    for report in reports:
        for gap in sorted(report.gaps.items()):
            hosts.setdefault(gap, []).append(report.host)
    return [
        f"Xids are not read from {XID_SOURCES[source]} on "
        f"{names[0] if len(names) == 1 else counted(len(names), 'node')}: {reason}"
        for (source, reason), names in hosts.items()
    ]
