"""An HTTP client for dashboards, which asks as the page does."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.waiting import wait_until

DEADLINE_S = 90.0
_URL = re.compile(r"http://(\S+)/#token=(\S+)\n")
_ANNOUNCEMENT = re.compile(r"dashboard: (?:its URL is in (.+)|(http://.+))\n")


@dataclass(frozen=True)
class Viewer:
    """Somebody who has a dashboard's URL."""

    address: str
    token: str

    @classmethod
    def of(cls, output: Callable[[], str]) -> Viewer:
        """Wait for a URL, or the name of its file, in a command's output, and use the last one."""
        found = wait_until(
            lambda: _ANNOUNCEMENT.findall(output()), DEADLINE_S, "a dashboard URL", details=output
        )
        file, url = found[-1]
        return cls(*_URL.findall(Path(file).read_text() if file else f"{url}\n")[0])

    def send(
        self, path: str, headers: Mapping[str, str] | None = None, body: Any = None
    ) -> tuple[http.client.HTTPResponse, bytes]:
        """GET, or POST if there is a `body`. `headers` add to the page's, or replace them."""
        own = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=DEADLINE_S)) as connection:
            method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
            connection.request(method, path, data, {**own, **(headers or {})})
            response = connection.getresponse()
            return response, response.read()

    def act(self, name: str, write_token: str, **body: Any) -> tuple[int, str]:
        """Request a migration, drain or undrain, and return the HTTP status and any error."""
        response, data = self.send(f"/api/{name}", {"X-Keepstep-Write-Token": write_token}, body)
        return response.status, json.loads(data).get("error", "")

    def until(self, name: str, condition: Callable[[Any], object] = bool) -> Any:
        """Poll a document until it is available and meets the condition, and return it."""
        data = b""

        def is_met() -> object:
            nonlocal data
            response, data = self.send(f"/api/{name}")
            assert response.status in (200, 503) and b"unexpected data" not in data, data
            return response.status == 200 and condition(json.loads(data))

        wait_until(is_met, DEADLINE_S, name, poll_s=0.1, details=lambda: data[:4000])
        return json.loads(data)

    def is_listening(self) -> bool:
        try:
            self.send("/")
        except ConnectionError:
            return False
        return True
