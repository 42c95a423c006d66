"""A minimal DevTools client for headless Chromium."""

from __future__ import annotations

import base64
import json
import os
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from websockets.sync.client import connect

from tests.support.waiting import wait_until

START_TIMEOUT_S = 90.0
ANSWER_TIMEOUT_S = 60.0


def find_chromium() -> str | None:
    """Return the path of the browser, or None."""
    return next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)


class Chromium:
    """A browser with one page. `events` collects the page's messages, errors and requests."""

    def __init__(self, profile: Path) -> None:
        found = find_chromium()
        assert found is not None
        self._profile = profile
        self._process = subprocess.Popen(
            [
                found, "--headless=new", "--no-sandbox", "--disable-gpu", "--no-first-run",
                "--disable-dev-shm-usage", "--disable-background-networking", "--disable-component-update",
                "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
                "--remote-debugging-port=0", f"--user-data-dir={profile}", "about:blank",
            ],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )  # fmt: skip
        self.events: list[dict[str, Any]] = []
        self._number = 0
        self._open = ExitStack()
        try:
            connection = connect(self._address(), max_size=None, compression=None, proxy=None)
            self._socket = self._open.enter_context(connection)
            targets = self.call("Target.getTargets")["targetInfos"]
            [page] = [target["targetId"] for target in targets if target["type"] == "page"]
            self._session = self.call("Target.attachToTarget", targetId=page, flatten=True)["sessionId"]
        except BaseException:
            self.close()
            raise
        for domain in ("Page", "Runtime", "Network", "Log"):
            self.call(f"{domain}.enable")

    _session: str | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Kill the browser and all its processes."""
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait(10)
        self._open.close()

    def _address(self) -> str:
        """Wait for the browser to listen, and return its DevTools URL."""
        file = self._profile / "DevToolsActivePort"
        wait_until(
            lambda: file.exists() and len(file.read_text().split()) == 2,
            START_TIMEOUT_S,
            "Chromium to listen",
            ended=lambda: self._process.poll() is not None,
            details=lambda: f"exit code {self._process.returncode}",
        )
        port, path = file.read_text().split()
        return f"ws://127.0.0.1:{port}{path}"

    def call(self, method: str, **values: Any) -> dict[str, Any]:
        """Send a command and return its result. Raises RuntimeError if the browser rejects it."""
        self._number += 1
        message = {"id": self._number, "method": method, "params": values}
        if self._session is not None:
            message["sessionId"] = self._session
        self._socket.send(json.dumps(message))
        while True:
            answer = json.loads(self._socket.recv(ANSWER_TIMEOUT_S))
            if answer.get("id") != self._number:
                self.events.append(answer)
            elif "error" in answer:
                raise RuntimeError(f"{method}: {answer['error']}")
            else:
                return dict(answer["result"])

    def open(self, address: str) -> None:
        """Navigate to `address` and wait for the page to load."""
        self.events.clear()
        self.call("Page.navigate", url=address)
        deadline_s = time.monotonic() + ANSWER_TIMEOUT_S
        while not any(event["method"] == "Page.loadEventFired" for event in self.events):
            self.events.append(json.loads(self._socket.recv(deadline_s - time.monotonic())))

    def emulate(self, width: int, height: int, scheme: str, *, phone: bool = False) -> None:
        """Emulate a screen. `scheme` is "light" or "dark"."""
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=2 if phone else 1, mobile=phone,
        )  # fmt: skip
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def evaluate(self, expression: str) -> Any:
        """Evaluate JavaScript, awaiting a promise. Raises RuntimeError if it throws."""
        answer = self.call(
            "Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True, userGesture=True
        )
        if "exceptionDetails" in answer:
            raise RuntimeError(json.dumps(answer["exceptionDetails"])[:2000])
        return answer["result"].get("value")

    def screenshot(self, path: Path, *, whole: bool = True) -> None:
        """Save a PNG of the page, including the part below the viewport if `whole`."""
        data = self.call("Page.captureScreenshot", captureBeyondViewport=whole)["data"]
        path.write_bytes(base64.b64decode(data))

    def errors(self) -> list[str]:
        """Return the errors and warnings since the page was opened."""
        messages = []
        for event in self.events:
            if event["method"] == "Runtime.exceptionThrown":
                messages.append(json.dumps(event["params"]["exceptionDetails"]))
            if event["method"] == "Log.entryAdded":
                messages.append(event["params"]["entry"]["text"])
        return messages

    def requested(self) -> list[str]:
        """Return the URLs that the page has requested."""
        return [
            event["params"]["request"]["url"]
            for event in self.events
            if event["method"] == "Network.requestWillBeSent"
        ]
