"""Health source for this node's Kubernetes taints and conditions.

The Node object is read from the API, or from a file that another process keeps up to date. Taints present at
startup are considered normal, because GPU nodes often have permanent ones.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from keepstep.core.events import SignalSeen
from keepstep.inputs.documents import parse_json
from keepstep.monitor.readers import TIMEOUT_S, HttpStatusError, fetch_text, http_request
from keepstep.monitor.source import NotHereError, Place, one_line

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
PRESSURE = "-pressure"  # transient kubelet taints, which duplicate a condition
SOFT = "PreferNoSchedule"  # a hint to the scheduler; the cluster autoscaler sets it on underused nodes
# Conditions that are true on a healthy node: Ready, EKS's KernelReady and the like. The others name a problem.
_GOOD_IF_TRUE = re.compile(r"(?<!Not)(?<!Non)(?<!Un)(?:Ready|Healthy|Available)$")
NEUTRAL = frozenset({"EtcdIsVoter"})  # a role on k3s and RKE2
STRICT_ERRORS = range(78, 95)  # OpenSSL's X509_V_ERR_* codes for the checks of strict mode


def call_api(
    url: str, account: Path, *, strict_tls: bool, patch: Any = None, timeout_s: float = TIMEOUT_S
) -> str:
    """Read an object of the Kubernetes API, or merge `patch` into it, as the service account. Raises OSError."""
    headers = {"Authorization": f"Bearer {(account / 'token').read_text().strip()}"}  # rotated hourly
    if patch is not None:
        headers["Content-Type"] = "application/merge-patch+json"
    tls = ssl.create_default_context(cafile=account / "ca.crt")
    # Older clusters lack some certificate extensions; the chain and name are still verified.
    if not strict_tls:
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return http_request("GET" if patch is None else "PATCH", url, tls, headers, patch, timeout_s)


class KubernetesSource:
    """Reads the Node object from the URL or file `where`, or by default `node` from the API with the pod's
    service account. `strict_tls=False` accepts the certificates that Python accepted before 3.13.
    """

    name = "kubernetes"
    needs = "a pod with `NODE_NAME` set and permission to read its node, or `file` in `[sources.kubernetes]`"
    interval_s = 30.0
    kinds: Mapping[str, str] = {
        "taint": "warns on a new taint (cordoned, not ready, terminating), except `PreferNoSchedule` and memory, disk "
        "and PID pressure",
        "condition": "warns if `Ready` or a `*Ready` condition is false or unknown, or a problem condition is true",
    }

    def __init__(
        self,
        place: Place,
        where: str = "",
        node: str = "",
        *,
        account: Path = ACCOUNT,
        strict_tls: bool = True,
    ) -> None:
        self._place = place
        self._node = node or os.environ.get("NODE_NAME", "")
        self._where = where
        self._account = account
        self._strict_tls = strict_tls
        self._permanent: set[str] | None = None
        self._warning: set[tuple[str, str]] = set()  # kind and device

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
        except HttpStatusError as error:
            if error.status in (401, 403, 404):
                raise NotHereError(f"permission to read the node {self._node} ({error})") from None
        except OSError:
            return  # retry on the next poll

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        node = parse_json(self._read(), self._where)
        if not isinstance(node, dict) or not isinstance(node.get("status"), dict):
            raise ValueError(f"{self._where} is not a Node object")
        signals = [*self._taints(node), *self._conditions(node)]
        yield from signals
        for kind, device in sorted(self._warning - {(item.kind, item.device) for item in signals}):
            yield self._signal(kind, "info", device, "removed")
        self._warning = {(item.kind, item.device) for item in signals if item.severity != "info"}

    def _taints(self, node: Mapping[str, Any]) -> Iterator[SignalSeen]:
        taints = {f"{item['key']}:{item['effect']}" for item in (node.get("spec") or {}).get("taints") or ()}
        if self._permanent is None:
            self._permanent = taints
        self._permanent &= taints  # a taint that is removed and added again counts as new
        for taint in sorted(taints):
            key, _, effect = taint.rpartition(":")
            harmless = taint in self._permanent or effect == SOFT or key.endswith(PRESSURE)
            yield self._signal("taint", "info" if harmless else "warn", taint, taint)

    def _conditions(self, node: Mapping[str, Any]) -> Iterator[SignalSeen]:
        for item in node["status"].get("conditions") or ():
            name, status = item["type"], str(item["status"])
            # A problem is Unknown while its check has not run or has timed out, which is no evidence of it.
            healthy = name in NEUTRAL or (status == "True") == bool(_GOOD_IF_TRUE.search(name))
            detail = f"{name} {status}: {item.get('reason') or ''} {item.get('message') or ''}"
            yield self._signal("condition", "info" if healthy else "warn", name, detail)

    def _read(self) -> str:
        if not self._where.startswith("https://"):
            return fetch_text(self._where)
        try:
            return call_api(self._where, self._account, strict_tls=self._strict_tls)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code in STRICT_ERRORS:
                raise OSError(
                    f"the cluster's certificate was rejected ({error.verify_message}); "
                    "for an older cluster, set strict_tls = false in [sources.kubernetes]"
                ) from None
            raise

    def _signal(self, kind: str, severity: str, device: Any, detail: str) -> SignalSeen:
        return SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=kind,
            severity=severity,
            device=str(device)[:64],
            detail=one_line(detail),
        )
