"""What the simulated agents of control.py tell beside their workers' steps: how sensors stand, and evidence."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping

from keepstep.core.events import SignalSeen
from keepstep.monitor.sources.host import HostSource
from keepstep.monitor.sources.nvml import NvmlSource

SLOTS = 8  # of a node
EVENTS = {"xid", "vanished", "clock_jump"}  # what a healthy machine never tells


def sensors(node: str) -> Iterator[SignalSeen]:
    """What the host and eight GPUs of a healthy node read."""
    of_gpus = [
        (NvmlSource.name, kind, f"gpu{slot}", slot)
        for slot in range(SLOTS)
        for kind in NvmlSource.kinds.keys() - EVENTS
    ]
    of_host = [(HostSource.name, kind, "", None) for kind in HostSource.kinds.keys() - EVENTS]
    for source, kind, device, slot in of_gpus + of_host:
        yield SignalSeen(
            node=node,
            source=source,
            kind=kind,
            severity="info",
            device=device,
            slot=slot,
            value=0.0,
            limit=0.95,
        )


def evidence(node: str, living: Mapping[int, int], places: Mapping[int, int], step: int) -> bytes:
    """What a real agent tells of eight ranks that shard a model among them and waited in its gradients' all-reduce."""
    calls = [[number, "allreduce", 25 << 20, number == 40, None] for number in range(33, 41)]
    workers = []
    for worker, slot in living.items():
        rank = places.get(worker, 0)
        shard = {
            "identity": f"shard-{node}",
            "label": f"{rank - slot}-{rank}",
            "size": SLOTS,
            "group_rank": slot,
        }
        twins = {
            "identity": f"twins-{slot}",
            "label": f"{slot}-{slot + SLOTS}-...",
            "size": 2048,
            "group_rank": rank // 8,
        }
        workers.append(
            {
                "worker": worker,
                "rank": rank,
                "alive": True,
                "ended": "",
                "step": step,
                "phase": "STEP",
                "phase_s": 0.8,
                "collectives": 80,
                "waited_s": 0.05,
                "state": "S",
                "at": "backward (autograd/graph.py:869)",
                "stacks_from": "",
                "groups": [group | {"entered": 40, "calls": calls} for group in (shard, twins)],
            }
        )
    folder = f"evidence/incident-1/{node}"
    told = {
        "node": node,
        "workers": workers,
        "folders": {},
        "folder": folder,
        "notable": [],
        "devices_from": "none",
    }
    return json.dumps(told).encode()
