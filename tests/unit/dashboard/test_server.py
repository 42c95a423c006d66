"""The dashboard's HTTP server on a finished run: who is admitted, and the command's errors."""

from __future__ import annotations

import asyncio
import queue
import re
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.config import parsers
from keepstep.dashboard import standalone
from keepstep.dashboard.address import announcement, exposure_warning, page_url
from keepstep.dashboard.server import DOCUMENTS, Dashboard
from keepstep.wire.transport.auth import read_token, view_token
from tests.support import net_documents
from tests.support.dashboard import Viewer
from tests.unit.dashboard.runs import recorded_run
from tests.unit.tools.test_report import trained


@pytest.fixture(scope="module")
def viewer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Viewer]:
    job = recorded_run(tmp_path_factory.mktemp("run"))
    trained(job.path, {})
    network = net_documents.documents(100, state="ended")
    network["matrix"]["pairs"][0]["p50_ns"] = 2_000_000
    network["diagnosis"]["findings"] = [net_documents.finding(net_documents.link("leaf0", "spine1"))]
    net_documents.save(job.path, network)
    listener, stop = socket.create_server(("127.0.0.1", 0)), queue.Queue[None]()

    async def serve() -> None:
        dashboard = Dashboard(job, listener, "view")
        dashboard.start()
        await asyncio.to_thread(stop.get)
        await dashboard.stop()

    thread = threading.Thread(target=asyncio.run, args=[serve()])
    thread.start()
    yield Viewer.of(lambda: f"dashboard: {page_url(listener, 'view')}\n")
    stop.put(None)
    thread.join(60)


@pytest.mark.parametrize("name", DOCUMENTS)
def test_document_needs_the_token(viewer: Viewer, name: str) -> None:
    assert viewer.until(name)
    for header in ("", "Bearer ", "Bearer viewer", "Basic view", "Bearer vi\xe9w"):
        assert viewer.send(f"/api/{name}?token=view", {"Authorization": header})[0].status == 401


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "rebound.example"},
        {"Host": "localhost.example:80"},
        {"Host": "[::1"},
        {"Origin": "http://other.example"},
        {"Origin": "http://127.0.0.1:1"},
        {"Origin": "null"},
        {"Origin": "http://"},
        {"Origin": "http://other.example", "X-Forwarded-Host": "proxy.example"},
        {"Host": "rebound.example", "X-Forwarded-Host": "localhost"},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
    ],
)
def test_foreign_request_is_rejected_even_with_the_token(viewer: Viewer, headers: dict[str, str]) -> None:
    assert viewer.send("/api/state", headers)[0].status == 403
    assert viewer.send("/api/moves", {**headers, "X-Keepstep-Write-Token": "x"}, {"rank": 0})[0].status == 403


@pytest.mark.parametrize("host", ["localhost:9000", "[::1]:9000", "127.0.0.1"])
def test_tunnel_may_use_any_loopback_name_and_port(viewer: Viewer, host: str) -> None:
    headers = {"Host": host, "Origin": f"http://{host}", "Sec-Fetch-Site": "same-origin"}
    assert viewer.send("/api/state", headers)[0].status == 200


@pytest.mark.parametrize("origin", ["https://train.example.org", "http://train.example.org:8080"])
def test_action_passes_a_proxy_that_is_configured_as_in_the_manual(viewer: Viewer, origin: str) -> None:
    """nginx passes on the browser's headers, except that `Host` becomes the address in `proxy_pass`."""
    manual = (Path(__file__).parents[3] / "docs/reference/operation/dashboard.md").read_text(encoding="utf-8")
    variables = {"$http_host": origin.partition("://")[2]}
    added = {name: variables[value] for name, value in re.findall(r"proxy_set_header (\S+) (\S+);", manual)}
    headers = {"Origin": origin, "X-Keepstep-Write-Token": "x"}
    response, body = viewer.send("/api/moves", headers, {"rank": 0})
    assert response.status == 403 and b"X-Forwarded-Host" in body
    response, body = viewer.send("/api/moves", headers | added, {"rank": 0})
    assert response.status == 503 and b"no running controller" in body  # the job has ended


def test_page_is_public_and_forbids_inline_scripts_and_frames(viewer: Viewer) -> None:
    response, _ = viewer.send("/", {"Authorization": "", "Sec-Fetch-Site": "cross-site"})
    policy = response.headers["Content-Security-Policy"]
    assert response.status == 200 and "Set-Cookie" not in response.headers
    assert "script-src 'self';" in policy and "frame-ancestors 'none'" in policy and "unsafe" not in policy
    assert viewer.send("/static/main.js")[0].headers["Content-Type"].startswith("text/javascript")
    assert viewer.send("/static/../server.py")[0].status == 404


def test_only_listed_actions_in_json_are_forwarded(viewer: Viewer) -> None:
    assert viewer.act("stop", "x")[0] == 404
    form = {"Content-Type": "text/plain", "X-Keepstep-Write-Token": "x"}
    assert viewer.send("/api/moves", form, {"rank": 0})[0].status == 415
    assert viewer.act("moves", "\xe9", rank=0)[0] == 403
    status, error = viewer.act("moves", "x", rank=0)
    assert status == 503 and "no running controller" in error


def test_heat_map_of_many_hosts_shows_the_worst_pair_of_each_block(viewer: Viewer) -> None:
    network = viewer.until("network")
    heatmap = network["heatmap"]
    assert (heatmap["block"], heatmap["labels"][:2]) == (3, ["node0", "node3"])
    levels = [cell[2] for cell in heatmap["measures"]["p50"]["cells"]]
    assert levels.count(5) == 1 and set(levels) == {1, 5}
    assert network["suspects"][0]["headline"].startswith("link leaf0 -> spine1 loses")
    assert 'class="link suspect"' in network["fabric_svg"]


def test_view_token_is_specific_to_the_job() -> None:
    assert len({view_token("t", "a"), view_token("t", "b"), view_token("u", "a"), read_token("t")}) == 4


@pytest.mark.parametrize(
    ("text", "parsed"),
    [("8080", "127.0.0.1:8080"), ("on", "127.0.0.1:0"), ("False", "off"), ("::", "[::]:0"), ("h:1", "h:1")],
)
def test_address_setting(text: str, parsed: str) -> None:
    assert str(parsers.dashboard(text)) == parsed


def test_listener_beyond_loopback_gets_a_warning() -> None:
    with socket.socket() as unbound, socket.create_server(("127.0.0.1", 0)) as private:
        assert exposure_warning(private) is None
        assert "unencrypted" in (exposure_warning(unbound) or "")  # its address is 0.0.0.0


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_gets_the_url(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    monkeypatch.setattr("os.isatty", lambda descriptor: is_terminal)
    line = announcement("http://127.0.0.1:1/#token=secret", tmp_path / "url")
    assert ("secret" in line) == is_terminal
    assert Viewer.of(lambda: f"{line}\n") == Viewer("127.0.0.1:1", "secret")
    assert (tmp_path / "url").stat().st_mode & 0o777 == 0o600


def test_browser_command_line_has_no_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = queue.Queue[str]()
    monkeypatch.setattr(standalone.webbrowser, "open", opened.put)
    standalone._open_browser("http://127.0.0.1:1/#token=secret", tmp_path / "open.html")
    assert opened.get(timeout=60) == (tmp_path / "open.html").as_uri()
    assert "#token=secret" in (tmp_path / "open.html").read_text()


def test_command_reports_bad_input_in_one_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    job = str(recorded_run(tmp_path / "run"))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for arguments, expected in (
            ([str(tmp_path / "missing")], "there is no run directory"),
            ([job, "--bind", "70000"], "--bind must be PORT or HOST:PORT"),
            ([job, "--bind", str(taken.getsockname()[1])], "is in use"),
            ([job, "--reports", str(tmp_path)], "not a run directory"),
        ):
            assert run(["dashboard", *arguments]) == 2
            (line,) = capsys.readouterr().err.splitlines()
            assert expected in line
