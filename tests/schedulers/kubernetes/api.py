"""A small client for the Kubernetes API, as the cluster's administrator."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx

Object = dict[str, Any]
TIMEOUT_S = 90.0
GROUPS = {
    "jobs": "batch",
    "daemonsets": "apps",
    "deployments": "apps",
    "statefulsets": "apps",
    "endpointslices": "discovery.k8s.io",
    "poddisruptionbudgets": "policy",
    "priorityclasses": "scheduling.k8s.io",
    "storageclasses": "storage.k8s.io",
    **dict.fromkeys(
        ("roles", "rolebindings", "clusterroles", "clusterrolebindings"), "rbac.authorization.k8s.io"
    ),
}


def path_of(resource: str, namespace: str = "", *rest: str) -> str:
    """Return the URL path of a resource such as `pods`. `rest` is a name and a subresource."""
    group = f"/apis/{GROUPS[resource]}/v1" if resource in GROUPS else "/api/v1"
    return "/".join((group, *(("namespaces", namespace) if namespace else ()), resource, *rest))


class ApiError(Exception):
    """The API server rejected a request."""

    def __init__(self, response: httpx.Response) -> None:
        super().__init__(f"{response.request.method} {response.request.url.path}: {response.text}")
        self.code = response.status_code


class Api:
    """Sends requests through `kubectl proxy`, whose socket is reachable from any network namespace."""

    def __init__(self, folder: Path) -> None:
        transport = httpx.HTTPTransport(
            uds=str(folder / "api.sock"), verify=False, limits=httpx.Limits(max_keepalive_connections=0)
        )
        self._client = httpx.Client(
            transport=transport, base_url="http://localhost", timeout=TIMEOUT_S, trust_env=False
        )

    def get(self, path: str, **query: str) -> Object:
        return self._send("GET", path, params=query)

    def create(self, path: str, body: Object) -> Object:
        return self._send("POST", path, json=body)

    def patch(self, path: str, body: Object) -> Object:
        headers = {"Content-Type": "application/strategic-merge-patch+json"}
        return self._send("PATCH", path, content=json.dumps(body), headers=headers)

    def delete(self, path: str, **options: Any) -> Object:
        return self._send("DELETE", path, json={"apiVersion": "v1", "kind": "DeleteOptions", **options})

    def watch(self, resource: str) -> Iterator[tuple[str, Object]]:
        """Yield the event type and object for all objects of a resource, and then for every change."""
        query = {"watch": "true", "timeoutSeconds": "86400"}
        with self._client.stream("GET", path_of(resource), params=query, timeout=None) as response:
            response.raise_for_status()
            for event in map(json.loads, response.iter_lines()):
                assert event["type"] != "ERROR", event
                yield event["type"], event["object"]
        raise RuntimeError(f"the API server closed the watch of {resource}")

    def _send(self, method: str, path: str, **options: Any) -> Object:
        response = self._client.request(method, path, **options)
        if response.is_error:
            raise ApiError(response)
        return dict(response.json())
