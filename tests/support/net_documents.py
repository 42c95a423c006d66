"""Fleet monitor documents for a leaf-spine fabric of any size."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from keepstep.monitor.network.roster import choose_peers


def link(source: str, target: str) -> dict[str, str]:
    return {"kind": "link", "name": f"{source} -> {target}", "source": source, "target": target, "port": ""}


def finding(component: dict[str, str], **changes: Any) -> dict[str, Any]:
    counts = {"flows": 48, "bad_flows": 21, "probes": 1200, "lost": 25, "windows": 3}
    base = {"component": component, "symptom": "loss", "value": 0.02, "score": 85.1, **counts}
    return base | {"hosts": [], "alternatives": []} | changes


def documents(hosts: int | list[str] = 4, leaves: int = 2, spines: int = 2, **common: Any) -> dict[str, Any]:
    """Return the documents of a healthy fabric, by name. `common` replaces keys that all of them have."""
    names = [f"node{index}" for index in range(hosts)] if isinstance(hosts, int) else hosts
    cables = [(host, f"leaf{index * leaves // len(names)}") for index, host in enumerate(names)]
    cables += [(f"leaf{leaf}", f"spine{spine}") for leaf in range(leaves) for spine in range(spines)]
    common = {"state": "live", "measured_at": 1_800_000_000.0, "window": 17, "window_s": 2.0} | common
    counts = {"sent": 150, "lost": 0, "corrupt": 0, "loss": 0.0, "corruption": 0.0}
    delays = {"min_ns": 8000, "p50_ns": 12_000, "p99_ns": 40_000, "queueing_ns": 4000, "bound_ns": 18_000}
    clock = {"drift_ppb": 12_010.5, "bound_ns": 9100, "timestamps": "software", "clock_steps": 0}
    peers = choose_peers(names)
    return {
        "clocks": {
            **common,
            "reference": names[0],
            "hosts": [{"host": host, "offset_ns": -1_000_123 * n, **clock} for n, host in enumerate(names)],
        },
        "matrix": {
            **common,
            "hosts": names,
            "pairs": [{"source": a, "target": b, **counts, **delays} for a in names for b in peers[a]],
        },
        "diagnosis": {
            **common,
            "findings": [],
            "unconfirmed": [],
            "devices": [{"name": host, "kind": "host"} for host in names]
            + [{"name": switch, "kind": "switch"} for switch in dict.fromkeys(end for _, end in cables)],
            "links": [link(*ends) for cable in cables for ends in (cable, cable[::-1])],
            "warnings": [],
            "hosts": [{"host": host, "status": "ok", "detail": "", "rejected": {}} for host in names],
        },
    }


def save(run_dir: Path, by_name: dict[str, Any]) -> Path:
    """Write documents as the monitor saves them, and return `run_dir`."""
    (run_dir / "net").mkdir(parents=True, exist_ok=True)
    for name, document in by_name.items():
        (run_dir / "net" / f"{name}.json").write_text(json.dumps(document))
    return run_dir
