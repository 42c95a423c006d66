"""Health source for this node's Kubernetes taints and conditions.

The Node object is read from the API, or from a file that another process keeps up to date. Taints present at
startup are considered normal, because GPU nodes often have permanent ones.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

from keepstep.core.events import SignalSeen
from keepstep.monitor.readers import fetch_text
from keepstep.monitor.source import NotHereError, Place

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
PRESSURE = "-pressure"  # transient kubelet taints, which duplicate a condition


class KubernetesSource:
    """Reads the Node object from the URL or file `where`, or by default `node` from the API with the pod's
    service account.
    """

    name = "kubernetes"
    needs = "a pod with `NODE_NAME` set and permission to read its node, or `file` in `[sources.kubernetes]`"
    interval_s = 30.0
    kinds: Mapping[str, str] = {
        "taint": "warns on a new taint (cordoned, not ready, terminating), except memory, disk and PID pressure",
        "condition": "warns if the node is not ready or any other condition is true, such as those from "
        "node-problem-detector",
    }

    def __init__(self, place: Place, where: str = "", node: str = "", *, account: Path = ACCOUNT) -> None:
        self._place = place
        self._node = node or os.environ.get("NODE_NAME", "")
        self._where = where
        self._account = account
        self._permanent: set[str] | None = None

    def start(self) -> None:
        if self._where:
            return
        host, port = (
            os.environ.get("KUBERNETES_SERVICE_HOST"),
            os.environ.get("KUBERNETES_SERVICE_PORT", "443"),
        )
        if not host:
            raise NotHereError("a Kubernetes pod")
        if not self._node:
            raise NotHereError("the node's name (NODE_NAME, from spec.nodeName by the downward API)")
        host = f"[{host}]" if ":" in host else host
        self._where = f"https://{host}:{port}/api/v1/nodes/{self._node}"
        try:
            self._read()
        except HTTPError as error:
            if error.code in (401, 403, 404):
                raise NotHereError(f"permission to read the node {self._node} ({error})") from None
        except OSError:
            return  # retry on the next poll

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        node = json.loads(self._read())
        if not isinstance(node, dict) or not isinstance(node.get("status"), dict):
            raise ValueError(f"{self._where} is not a Node object")
        taints = {f"{item['key']}:{item['effect']}" for item in (node.get("spec") or {}).get("taints") or ()}
        if self._permanent is None:
            self._permanent = taints
        self._permanent &= taints  # a taint that is removed and added again counts as new
        for taint in sorted(taints):
            new = taint not in self._permanent and not taint.partition(":")[0].endswith(PRESSURE)
            yield self._signal("taint", "warn" if new else "info", taint, taint)
        for item in node["status"].get("conditions") or ():
            healthy = "True" if item["type"] == "Ready" else "False"
            detail = f"{item['type']} {item['status']}: {item.get('reason', '')} {item.get('message', '')}"
            yield self._signal(
                "condition", "info" if item["status"] == healthy else "warn", item["type"], detail
            )

    def _read(self) -> str:
        if not self._where.startswith("https://"):
            return fetch_text(self._where)
        token = (self._account / "token").read_text().strip()  # rotated hourly
        return fetch_text(
            self._where, headers={"Authorization": f"Bearer {token}"}, authority=self._account / "ca.crt"
        )

    def _signal(self, kind: str, severity: str, device: Any, detail: str) -> SignalSeen:
        return SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=kind,
            severity=severity,
            device=str(device)[:64],
            detail="".join(letter if letter.isprintable() else " " for letter in detail)[:500],
        )
