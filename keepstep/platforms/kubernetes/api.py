"""Read and patch Jobs from inside a pod, with the pod's service account."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from keepstep.errors import KeepstepError
from keepstep.monitor.readers import HttpStatusError
from keepstep.monitor.sources.kubernetes import ACCOUNT, call_api
from keepstep.wire.transport.address import format_address

TIMEOUT_S = 5.0


class ApiError(KeepstepError):
    """The API server is unreachable or has refused a request."""


class JobsApi:
    """The Jobs in the pod's namespace. Calls block, and raise ApiError."""

    def __init__(self, environ: Mapping[str, str], account: Path = ACCOUNT) -> None:
        self._host = environ.get("KUBERNETES_SERVICE_HOST", "")
        self._port = environ.get("KUBERNETES_SERVICE_PORT", "443")
        self._account = account

    def get(self, name: str) -> dict[str, Any] | None:
        """Return a Job, or None if it does not exist."""
        return self._request(name)

    def patch_spec(self, name: str, spec: Mapping[str, Any]) -> None:
        """Change these fields of a Job, if it exists."""
        self._request(name, {"spec": spec})

    def kubectl(self) -> str:
        """Return how a user calls kubectl for these Jobs."""
        try:
            return f"kubectl --namespace {(self._account / 'namespace').read_text().strip()}"
        except OSError:
            return "kubectl"

    def _request(self, name: str, patch: Any = None) -> dict[str, Any] | None:
        if not self._host:
            raise ApiError("KUBERNETES_SERVICE_HOST is not set")
        try:
            namespace = (self._account / "namespace").read_text().strip()
            server = format_address(self._host, int(self._port))
            url = f"https://{server}/apis/batch/v1/namespaces/{namespace}/jobs/{name}"
            try:
                text = call_api(url, self._account, strict_tls=False, patch=patch, timeout_s=TIMEOUT_S)
            except HttpStatusError as error:
                message = dict(json.loads(error.text)).get("message")
                if error.status == 404:
                    return None
                raise ApiError(f"the Kubernetes API answered {error.status}: {message}") from None
            return dict(json.loads(text))
        except (OSError, ValueError, TypeError) as error:
            raise ApiError(f"cannot reach the Kubernetes API: {error}") from None
