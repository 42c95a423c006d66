"""The dashboard's page with a real server and a scripted controller: large jobs, odd text, tokens and looks."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.browser.chromium import Chromium
from tests.browser.dashboard import Dashboard
from tests.browser.scripted_controller import TOKEN, ScriptedController
from tests.browser.test_page import LOW_CONTRAST

pytestmark = pytest.mark.timeout(300)

NAMES = ("node0", "node1", "node2", "spare0")
MARKUP = """"'><img class=injected src=x onerror="window.injected=1"></svg><b class=injected>"""


def test_large_job_lists_problems_first_and_finds_any_rank(chromium: Chromium, tmp_path: Path) -> None:
    controller = ScriptedController([f"node{number}" for number in range(257)], per_node=8)
    controller.status["workers"][1601]["state"] = "dead"
    controller.add_reading("node77", 3, "warn", "too hot")
    for number in range(300):
        controller.add_incident(f"failure {number}")
    with controller.watched(tmp_path) as url:
        page = Dashboard(chromium, url)
        page.wait_for("header", "2048 ranks")
        page.wait_for(".readings", "too hot")
        assert page.text(".nodes .name b").split()[:3] == ["node200", "node77", "node0"]
        assert [page.count(f".map .cell{kind}") for kind in ("", ".bad", ".warn", ".spare")] == [
            2056,
            1,
            1,
            8,
        ]
        page.wait_for(".heat i")
        page.wait_for("#incident-300 .phase")
        assert page.count("#incidents article") == 5 and page.count("*") < 10_000

        page.click("#incidents > button")
        page.wait_for("#incident-280")
        page.click(".pages button:last-child")
        page.wait_for(".pages", "9–16 of 257 nodes")
        page.click(".map [title=node130]")
        assert page.text(".nodes .name b") == "node130"

        # The keyboard alone migrates a rank, and an update does not take the focus away.
        page.fill("#filter", "2040")
        assert page.text(".nodes .name b") == "node255"
        while chromium.evaluate("document.activeElement.matches('#filter, .map')"):
            page.press("Tab")
        controller.status = controller.status | {"step": 1234}
        page.wait_for("#figures", "1,234")
        page.press("Enter")
        page.wait_for("dialog", "Migrate rank 2040?")
        page.press("Enter")  # Cancel has the focus
        page.wait_for_none("dialog[open]")
        page.press("Enter")
        page.fill("dialog [name=token]", TOKEN)
        assert controller.posts == []
        page.press("Enter")
        page.wait_for("#toast", "accepted")
        assert [(path, body["rank"]) for path, body in controller.posts] == [("/api/moves", 2040)]
        assert page.exceptions() == []


def test_text_from_the_job_stays_text(chromium: Chromium, tmp_path: Path) -> None:
    odd_spare = "spare  \u202e" + "x" * 200
    controller = ScriptedController([MARKUP, "__proto__", "constructor", odd_spare], per_node=1)
    controller.status |= {"job": MARKUP, "protection": {"on": False, "reason": MARKUP, "ranks": []}}
    controller.status["nodes"][0]["labels"] = {"rack": MARKUP}
    controller.add_incident(f"{MARKUP}\x1b[31m\n", blame={"text": MARKUP})
    controller.add_reading(MARKUP, 0, "critical", MARKUP)
    with controller.watched(tmp_path) as url:
        page = Dashboard(chromium, url)
        for part in (
            "h1",
            "#protection .bad",
            ".name b",
            ".readings",
            "#incident-1 h3",
            ".suspect",
            ".fabric",
        ):
            page.wait_for(part, MARKUP)
        assert "\\x1b[31m\\n" in page.text("#incident-1 h3") and "\\u202e" in page.text(".nodes")
        assert page.count("button.drain") == 4

        page.click("button.drain")
        page.wait_for("dialog", f"Drain {MARKUP}?")
        page.confirm(TOKEN)
        page.wait_for("#toast", MARKUP)
        page.click("button.chip[data-rank='1']")
        chromium.evaluate("document.querySelector('dialog select').selectedIndex = 1")
        page.confirm()
        page.wait_for("#toast", "Migrate rank 1")
        assert [body.get("node") or body["to"] for _, body in controller.posts] == [MARKUP, odd_spare]

        chromium.emulate(360, 800, "light", phone=True)
        assert chromium.evaluate("document.documentElement.scrollWidth") <= 360
        assert page.count(".injected") == 0 and chromium.evaluate("window.injected") is None
        assert page.exceptions() == []


def test_network_and_all_other_panels_are_readable(chromium: Chromium, tmp_path: Path) -> None:
    controller = ScriptedController(NAMES, per_node=2)
    controller.add_incident("rank 1 was killed")
    controller.add_incident("rank 2 hangs", state="open", closed_s=None)
    controller.add_reading("node1", 1, "warn", "too hot")
    move = {"rank": 4, "target": None, "stage": "asked", "waits": "a spare", "reason": "maintenance"}
    controller.status |= {"draining": {"node2": "maintenance"}, "moves": [move]}
    with controller.watched(tmp_path) as url:
        page = Dashboard(chromium, url)
        page.wait_for(".suspect h3", "link node0 -> leaf0 loses 2% of packets")
        page.wait_for(".fabric .link.suspect")
        assert page.text(".heat i.level-6").split("\n") == ["4 ms"] * 3
        page.click(".tabs button:nth-child(4)")
        assert page.text(".heat i.level-6").split("\n") == ["2%"] * 3
        page.wait_for(".chip.warn", "3")
        page.wait_for(".readings", "migrating rank 4: asked, waiting for a spare")
        page.wait_for("#protection", "Incident 2 is open")
        page.wait_for("#incident-1 .phase")
        for width, scheme in [(1440, "light"), (1440, "dark"), (360, "light"), (800, "dark")]:
            chromium.emulate(width, 800, scheme, phone=width < 500)
            assert chromium.evaluate("document.documentElement.scrollWidth") <= width
            assert chromium.evaluate(LOW_CONTRAST) == []

        controller.available = False
        page.wait_for("#connection", "The controller does not answer")
        assert page.count("#protection .good") == page.count("#nodes button") == 0
        controller.available = True
        page.wait_for("header .link", "Live")


def test_page_needs_its_token_and_other_sites_cannot_use_it(chromium: Chromium, tmp_path: Path) -> None:
    controller = ScriptedController(NAMES, per_node=1)
    with controller.watched(tmp_path) as url:
        origin, view_token = url.split("/#token=")
        page = Dashboard(chromium, origin)
        page.fill("#login input", "a wrong token")
        page.press("Enter")
        page.wait_for("#login-error", "not accepted")
        assert "node0" not in page.text("body")
        page.fill("#login input", url)
        page.press("Enter")
        page.wait_for(".nodes", "node0")

        page = Dashboard(chromium, url)
        page.wait_for(".nodes", "node0")
        assert chromium.evaluate("location.href") == f"{origin}/"
        chromium.open(f"{origin}/")
        page.wait_for(".nodes", "node0")  # a reload keeps the token
        page.click("button.drain")
        page.confirm(view_token)
        page.wait_for("#confirm-error", "write token")

        # Another origin, which even knows both tokens.
        chromium.open(f"{controller.url}/api/incidents")
        headers = {
            "Authorization": f"Bearer {view_token}",
            "X-Keepstep-Write-Token": TOKEN,
            "Content-Type": "application/json",
        }
        drain = {"method": "POST", "headers": headers, "body": json.dumps({"node": "node0"})}
        for path, options in [
            ("state", {"headers": headers}),
            ("drains", drain),
            ("drains", {**drain, "mode": "no-cors", "credentials": "include"}),
        ]:
            request = f"fetch('{origin}/api/{path}', {json.dumps(options)})"
            assert chromium.evaluate(f"{request}.then(answer => answer.text(), () => '')") == ""
        assert controller.posts == []


def test_page_does_not_send_the_job_token_over_plain_http(chromium: Chromium, tmp_path: Path) -> None:
    controller = ScriptedController(NAMES, per_node=1)
    with controller.watched(tmp_path) as url:
        page = Dashboard(chromium, url)
        page.wait_for(".nodes", "node0")
        chromium.evaluate("void Object.defineProperty(window, 'isSecureContext', {value: false})")
        page.click("button.drain")
        page.confirm(TOKEN)
        page.wait_for("#confirm-error", "SSH tunnel")
        assert controller.posts == []


@pytest.mark.parametrize(("outcome", "alarms"), [("stopped", 0), ("requeued", 0), ("failed", 2)])
def test_only_a_failed_job_looks_like_one(
    chromium: Chromium, tmp_path: Path, outcome: str, alarms: int
) -> None:
    controller = ScriptedController(NAMES, per_node=1)
    controller.status |= {"state": "failed", "outcome": outcome, "exit_code": 143, "reason": "it is over"}
    with controller.watched(tmp_path) as url:
        page = Dashboard(chromium, url)
        page.wait_for("h1", outcome)
        page.wait_for(".banner", "it is over")
        assert page.count("h1 .bad, .banner.bad") == alarms and not page.exceptions()
