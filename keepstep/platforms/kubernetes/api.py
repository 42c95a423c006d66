"""Read and patch Jobs from inside a pod, with the pod's service account."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import httpx

from keepstep.errors import KeepstepError
from keepstep.monitor.sources.kubernetes import ACCOUNT
from keepstep.wire.address import format_address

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
        return self._request("GET", name)

    def patch_spec(self, name: str, spec: Mapping[str, Any]) -> None:
        """Change these fields of a Job, if it exists."""
        self._request("PATCH", name, {"spec": spec})

    def _request(self, method: str, name: str, body: Any = None) -> dict[str, Any] | None:
        if not self._host:
            raise ApiError("KUBERNETES_SERVICE_HOST is not set")
        try:
            token = (self._account / "token").read_text().strip()  # rotated hourly
            namespace = (self._account / "namespace").read_text().strip()
            context = ssl.create_default_context(cafile=self._account / "ca.crt")
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # older clusters lack some certificate extensions
            server = format_address(self._host, int(self._port))
            answer = httpx.request(
                method,
                f"https://{server}/apis/batch/v1/namespaces/{namespace}/jobs/{name}",
                json=body,
                headers={"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"},
                verify=context,
                trust_env=False,  # no proxy
                timeout=TIMEOUT_S,
            )
            found = dict(answer.json())
        except (OSError, ValueError, TypeError, httpx.HTTPError) as error:
            raise ApiError(f"cannot reach the Kubernetes API: {error}") from None
        if answer.status_code == httpx.codes.NOT_FOUND:
            return None
        if not answer.is_success:
            raise ApiError(f"the Kubernetes API answered {answer.status_code}: {found.get('message')}")
        return found
