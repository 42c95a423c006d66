"""Use the dashboard in Chromium as a person would, with real mouse and keyboard events."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.browser.chromium import Chromium
from tests.support.cluster import Process
from tests.support.dashboard import Viewer
from tests.support.waiting import wait_until

WAIT_S = 90.0
POLL_S = 0.05
KEY_CODES = {"Enter": 13, "Escape": 27, "Tab": 9}


def printed_url(output: Callable[[], str]) -> str:
    """Wait until a command's output has the dashboard's URL, and return it."""
    viewer = Viewer.of(output)
    return f"http://{viewer.address}/#token={viewer.token}"


@contextmanager
def dashboard_command(folder: Path, *arguments: str) -> Iterator[str]:
    """Run `keepstep dashboard`, and yield its URL."""
    command = [sys.executable, "-m", "keepstep", "dashboard", "--no-browser", *arguments]
    process = Process(command, folder, "dashboard", os.environ)
    try:
        yield printed_url(lambda: process.output)
    finally:
        process.end()


class Dashboard:
    """The dashboard's page. Elements are named by CSS selectors."""

    def __init__(self, chromium: Chromium, url: str) -> None:
        self.chromium = chromium
        chromium.emulate(1440, 1000, "light")
        chromium.open("about:blank")  # a URL that differs only in its fragment would not load a page
        chromium.open(url)

    def wait(self, expression: str, then: Callable[[], object] = lambda: time.sleep(POLL_S)) -> Any:
        """Return the value of a JavaScript expression once it is truthy. `then` runs between attempts."""

        def attempt() -> Any:
            if not (value := self.chromium.evaluate(expression)):
                then()
            return value

        return wait_until(
            attempt,
            WAIT_S,
            expression,
            poll_s=0,
            details=lambda: f"{self.text('body')[:5000]}\n{self.exceptions()}",
        )

    def wait_for(self, selector: str, text: str = "", **options: Any) -> None:
        """Wait for a visible element that contains `text`."""
        match = f"one.checkVisibility() && one.textContent.includes({json.dumps(text)})"
        self.wait(f"{_all(selector)}.some(one => {match})", **options)

    def wait_for_none(self, selector: str) -> None:
        self.wait(f"{_all(selector)}.length === 0")

    def text(self, selector: str) -> str:
        return "\n".join(self.chromium.evaluate(f"{_all(selector)}.map(one => one.innerText)"))

    def count(self, selector: str) -> int:
        return int(self.chromium.evaluate(f"{_all(selector)}.length"))

    def click(self, selector: str) -> None:
        """Click the first such element, and repeat if an update moved it away from under the pointer."""
        self.wait_for(selector)
        deadline_s = time.monotonic() + WAIT_S
        self.chromium.evaluate(f"""(() => {{
          window.clicked = false;
          window.guard = event => {{
            window.clicked = !!event.target.closest({json.dumps(selector)});
            if (!window.clicked) {{ event.stopPropagation(); event.preventDefault(); }}
          }};
          addEventListener("click", guard, true);
        }})()""")
        while not self.chromium.evaluate("clicked"):
            assert time.monotonic() < deadline_s, f"{selector} is covered or disabled"
            x, y = self.wait(f"""{_all(selector)}.slice(0, 1).map(one => {{
              one.scrollIntoView({{block: "center"}});
              const box = one.getBoundingClientRect();
              return [box.x + box.width / 2, box.y + box.height / 2];
            }})[0]""")
            for kind in ("mousePressed", "mouseReleased"):
                self.chromium.call(
                    "Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1
                )
        self.chromium.evaluate('removeEventListener("click", guard, true)')

    def fill(self, selector: str, text: str) -> None:
        """Replace the text of an input field."""
        self.click(selector)
        self.chromium.evaluate("document.activeElement.select()")
        self.chromium.call("Input.insertText", text=text)

    def press(self, key: str) -> None:
        event = {"key": key, "code": key, "windowsVirtualKeyCode": KEY_CODES[key]}
        self.chromium.call("Input.dispatchKeyEvent", type="keyDown", text="\r" * (key == "Enter"), **event)
        self.chromium.call("Input.dispatchKeyEvent", type="keyUp", **event)

    def confirm(self, write_token: str | None = None) -> None:
        """Confirm the open dialog."""
        if write_token is not None:
            self.fill("dialog [name=token]", write_token)
        self.click("dialog [name=confirm]")

    def exceptions(self) -> list[str]:
        """Return script errors and violations of the content security policy, but not failed requests."""
        return [error for error in self.chromium.errors() if "Failed to load resource" not in error]


def _all(selector: str) -> str:
    return f"[...document.querySelectorAll({json.dumps(selector)})]"
