"""Sensor readings and diagnostics that the simulated agents send."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping

from keepstep.core.events import SignalSeen
from keepstep.monitor.sources.host import HostSource
from keepstep.monitor.sources.nvml import NvmlSource

SLOTS = 8  # per node
EVENTS = {"xid", "vanished", "missing", "clock_jump"}  # never reported by a healthy machine


def sensors(node: str) -> Iterator[SignalSeen]:
    """Yield the readings of a healthy host with eight GPUs."""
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


def diagnostics(
    node: str, live_workers: Mapping[int, int], rank_by_worker: Mapping[int, int], step: int
) -> bytes:
    """Return realistic diagnostics for eight ranks of a sharded model that wait in a gradient all-reduce."""
    calls = [[number, "allreduce", 25 << 20, number == 40, None] for number in range(33, 41)]
    workers = []
    for worker, slot in live_workers.items():
        rank = rank_by_worker.get(worker, 0)
        shard = {
            "identity": f"shard-{node}",
            "label": f"{rank - slot}-{rank}",
            "size": SLOTS,
            "group_rank": slot,
        }
        replicas = {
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
                "groups": [group | {"entered": 40, "calls": calls} for group in (shard, replicas)],
            }
        )
    folder = f"evidence/incident-1/{node}"
    payload = {
        "node": node,
        "workers": workers,
        "folders": {},
        "folder": folder,
        "notable": [],
        "devices_from": "none",
    }
    return json.dumps(payload).encode()
