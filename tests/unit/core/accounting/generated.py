"""Random ledgers whose right counts are known, for the guarantee's property tests."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from keepstep.core.accounting.job_history import JobHistory, Line, read_history

DAY_S = 86_400.0
START_S = datetime(2024, 1, 1, tzinfo=UTC).timestamp()


def _signal(source: str, kind: str, detail: str = "", **more: Any) -> dict[str, Any]:
    return {"source": source, "kind": kind, "severity": "warn", "detail": detail, **more}


FAULTS = [
    _signal("kernel", "xid", "NVRM: Xid (PCI:0000:3b:00): 64, row remapper update failed", code=64),
    _signal("nvml", "temperature", value=91.0, limit=87.0),
    _signal("prometheus", "row_remap_failed", value=1.0),
    _signal("infiniband", "link_downed", value=3.0),
    _signal("slurm", "state", "ALLOCATED+DRAIN: NHC: check_hw_ib: no port is active"),
    _signal("slurm", "state", "MIXED+DRAIN: health check failed on gpu=3"),
    _signal("slurm", "state", "DOWN*: Not responding"),
    _signal("slurm", "state", "IDLE+DRAIN: SXid12028"),
    _signal("kubernetes", "taint", "node.kubernetes.io/not-ready:NoExecute"),
    _signal("kubernetes", "condition", "GpuUnhealthy True: XidError"),
    _signal("report", "my-check", "fan 2 has stopped"),
    _signal("report", "ecc"),
    _signal("report", "NVLink"),
]
NOT_FAULTS = [
    _signal("slurm", "state", "ALLOCATED+DRAIN: planned firmware update"),
    _signal("slurm", "state", "ALLOCATED+DRAIN: BIOS upgrade against ECC errors"),
    _signal("slurm", "state", "ALLOCATED+DRAIN+MAINTENANCE: replace the failed rail"),
    _signal("slurm", "state", "ALLOCATED+DRAIN: ticket 4711, GPU swap"),
    _signal("slurm", "state", "ALLOCATED+DRAIN: no errors found, moving the rack"),
    _signal("slurm", "state", "ALLOCATED+DRAIN: failover of the default route"),
    _signal("slurm", "state", "MIXED+DRAIN+REBOOT_REQUESTED: Reboot ASAP"),
    _signal("slurm", "state", "ALLOCATED+FAIL"),
    _signal("kubernetes", "taint", "node.kubernetes.io/unschedulable:NoSchedule"),
    _signal("kubernetes", "taint", "ToBeDeletedByClusterAutoscaler:NoSchedule"),
    _signal("kubernetes", "taint", "nvidia.com/gpu:NoSchedule"),
    _signal("report", "maintenance", severity="critical"),
    _signal("report", "Planned_Reboot"),
    _signal("report", "gpu", "driver update"),
    _signal("report", "Wartung"),
    _signal("kernel", "maintenance"),
    _signal("kernel", "xid", code=13),
    _signal("nvml", "memory_used", severity="info", value=0.5),
]
REBUILT = {"resolution": "rebuilt", "steps_recomputed": 1}
MOVED = {"resolution": "moved"}
ROLLED_BACK = {"resolution": "rollback", "steps_lost": 30, "bit_exact": False}


@dataclass
class Generated:
    """One job's ledger. `failures` and `resolved` are what a report must count, apart from a lost job."""

    now_s: float = START_S
    lines: list[Line] = field(default_factory=list)
    incidents: int = 0
    failures: int = 0
    resolved: int = 0
    ended: bool = False
    gone: bool = False

    def __post_init__(self) -> None:
        self.write("job", {"job": "generated", "world_size": 4})
        self.write("generation", {"number": 0, "fresh": True})

    def write(self, kind: str, body: dict[str, Any]) -> None:
        self.now_s += 1
        self.lines.append((len(self.lines) + 1, self.now_s, kind, body))

    def history(self, now_s: float) -> JobHistory:
        return read_history(self.lines, now_s, controller_gone=self.gone)

    def _incident(self, body: dict[str, Any], result: dict[str, Any], *, failed: bool) -> None:
        self.incidents += 1
        body = {"number": self.incidents, "reason": "generated", **body}
        self.write("incident", body)
        self.write("incident_closed", {**body, "total_s": 1.0, **result})
        self.failures += failed or result is ROLLED_BACK
        self.resolved += failed and result is not ROLLED_BACK

    def _victim(self, node: str, **more: Any) -> dict[str, Any]:
        victim = {
            "worker": self.incidents,
            "rank": 1,
            "node": node,
            "cause": "death",
            "status": -9,
            "step": 9,
        }
        return {"cause": more.get("cause", "death"), "victims": [victim | more]}

    def decide(self, signal: dict[str, Any], node: str = "") -> str:
        """Write a decision of the policy, by default on a new node, and return its reason."""
        node = node or f"n{len(self.lines)}"
        reason = f"rule: {signal['kind']} on {node}, seen by {signal['source']}: {signal['detail']}"
        self.write("note", {"about": "policy", "reason": reason, "signal": {**signal, "node": node}})
        return reason

    def drain(self, by: str, reason: str) -> str:
        node = f"n{len(self.lines)}"
        self.write("note", {"about": "drain", "node": node, "by": by, "reason": reason})
        return node

    def move(self, by: str, reason: str, result: dict[str, Any] = MOVED, *, failed: bool = False) -> None:
        moves = [{"rank": 1, "by": by, "reason": reason}]
        self._incident({"cause": "migration", "evidence": {"moves": moves}}, result, failed=failed)

    def death(self, result: dict[str, Any] = REBUILT) -> None:
        self._incident(self._victim("healthy"), result, failed=True)

    def script_error(self, result: dict[str, Any]) -> None:
        self._incident({**self._victim("healthy"), "evidence": {"script_error": True}}, result, failed=True)

    def warning(self, rng: random.Random) -> None:
        """Migrate on a real fault. A drain takes several incidents, which are one failure."""
        reason = self.decide(rng.choice(FAULTS))
        by = rng.choice(["the policy", f"the drain of {self.drain('the policy', reason)}"])
        for part in range(rng.randint(1, 3)):
            self.move(by, rng.choice(["", "its whole node is migrating: "]) + reason, failed=not part)

    def maintenance(self, rng: random.Random, result: dict[str, Any] = MOVED) -> None:
        """Write planned work, announced in any way. The node may go down before its rank has left."""
        by = rng.choice(["the policy", "the policy", "its agent", "root"])
        if by == "the policy":
            reason = self.decide(rng.choice(NOT_FAULTS))
        else:  # a request proves nothing, even if it quotes a real warning
            reason = self.decide(rng.choice(FAULTS))
        node = self.drain(by, reason)
        lost = REBUILT if result is MOVED else result
        match rng.randrange(5):
            case 0:
                self._incident(self._victim(node, status=-15), lost, failed=False)
            case 1 if by == "the policy":
                text = f"rank 1: worker 1 was declared lost: {reason} at step 9 (generation 0)"
                self._incident(self._victim("other", cause="hardware", reason=text), lost, failed=False)
            case 2 if result is MOVED:  # the switch timed out
                self.move(by, reason, {"resolution": "same_map"})
            case _:
                self.move(rng.choice([by, f"the drain of {node}"]), reason, result)

    def end(self) -> None:
        self.write("end", {"exit_code": 0, "reason": "", "steps": 100})
        self.ended = True


def random_job(rng: random.Random) -> Generated:
    """Return a job that starts within two years of START_S, and ends, is killed or just stops writing."""
    job = Generated(now_s=START_S + rng.randrange(730) * DAY_S + rng.randrange(86_400))
    for _ in range(rng.randint(1, 7)):
        job.now_s += rng.choice([1, 3600, 40 * DAY_S])
        match rng.randrange(8):
            case 0 | 1:
                job.death(rng.choice([REBUILT, ROLLED_BACK]))
            case 2:
                job.script_error(rng.choice([REBUILT, ROLLED_BACK]))
            case 3 | 4:
                job.warning(rng)
            case _:
                job.maintenance(rng, rng.choice([MOVED, MOVED, ROLLED_BACK]))
    if rng.random() < 0.6:
        job.end()
    job.gone = rng.random() < 0.6
    return job
