"""`keepstep net` finds a monitor, shows its documents, and says when they are missing or old."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.main import run
from keepstep.dashboard.network import network_panels
from keepstep.ledger.rundir import RunDirectory
from keepstep.monitor.network.collector import Collector
from keepstep.monitor.network.documents import to_json, with_header
from keepstep.wire.transport.auth import read_token
from tests.support.net_documents import documents, finding, link, save
from tests.support.net_reports import SimulatedFleet, SimulatedRails

COMMANDS = ("clocks", "matrix", "diagnose")
TOKEN = "a-token-that-is-long-enough-for-the-client"

Net = Callable[..., str]


@pytest.fixture
def net(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Net:
    """Run a command in `tmp_path`, and return its output or, if it should fail, its one-line error."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "200")

    def command(*arguments: str, code: int = 0) -> str:
        assert run(["net", *arguments]) == code
        out, err = capsys.readouterr()
        assert not code or (not out and err.count("\n") == 1)
        return err if code else out

    return command


@pytest.fixture
def served(tmp_path: Path) -> Iterator[dict[str, Any]]:
    """Serve the documents in the yielded dict as the monitor of keepstep-runs/live."""
    by_name = documents()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            document = by_name.get(self.path.removeprefix("/api/net/"))
            known = self.headers["Authorization"] == f"Bearer {read_token(TOKEN)}"
            self.send_response(401 if not known else 404 if document is None else 200)
            self.end_headers()
            self.wfile.write(json.dumps(document if known else None).encode())

        def log_message(self, *arguments: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        directory = RunDirectory(tmp_path / "keepstep-runs" / "live")
        directory.path.mkdir(parents=True)
        directory.publish_address(f"http://127.0.0.1:{server.server_port}", "live", TOKEN)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield by_name
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("command", COMMANDS)
def test_running_monitor_is_found_by_default_directory_or_address(
    net: Net, served: dict, command: str
) -> None:
    url = json.loads(Path("keepstep-runs/live/controller.json").read_text())["url"]
    join = ("--join", url, "--token-file", "keepstep-runs/live/token")
    for arguments in (
        (command,),
        (command, "--run", "keepstep-runs/live"),
        (command, *join),
        (*join, command),
    ):
        assert "Live: window 17" in net(*arguments)
    printed = json.loads(net(command, "--json"))
    assert printed["live"] and printed.items() >= served[command.replace("diagnose", "diagnosis")].items()


@pytest.mark.parametrize("command", COMMANDS)
def test_monitor_that_is_off_names_the_flag(net: Net, served: dict, command: str) -> None:
    served.clear()
    assert "is off: start the job with --net-monitor" in net(command, code=2)
    Path("finished").mkdir()
    Path("finished/ledger.sqlite").touch()
    assert "on, start the job with --net-monitor" in net(command, "--run", "finished", "--json", code=2)


def test_empty_folder_names_both_ways_to_start(net: Net) -> None:
    assert "--net-monitor, or run `keepstep monitor`" in net("clocks", code=2)


@pytest.mark.parametrize("command", COMMANDS)
def test_warm_up_gives_no_verdict(net: Net, served: dict, command: str) -> None:
    for document in served.values():
        document |= {key: [] for key, value in document.items() if isinstance(value, list)}
        document |= {"state": "starting", "measured_at": None}
    [_, line] = net(command).splitlines()
    assert line.startswith("Warming up")


def test_stale_data_is_labelled(net: Net, served: dict) -> None:
    served["diagnosis"]["state"] = "stale"
    out = net("diagnose")
    assert "Stale: the monitor runs" in out and "No diagnosis" in out and "No suspect" not in out
    served["diagnosis"]["measured_at"] = None  # the analysis failed
    assert "Stale: the monitor runs" in net("diagnose")


@pytest.mark.parametrize(("saved", "shown"), [("ended", "ended"), ("live", "stale")])
@pytest.mark.parametrize("command", COMMANDS)
def test_saved_documents_are_never_live(net: Net, command: str, saved: str, shown: str) -> None:
    os.utime(save(Path("keepstep-runs/old"), documents(window=1)), (0, 0))
    save(Path("keepstep-runs/new"), documents(state=saved))
    assert f"{shown.capitalize()}: " in net(command)
    printed = json.loads(net(command, "--json"))
    assert (printed["state"], printed["live"], printed["window"]) == (shown, False, 17)


def test_rejected_request_falls_back_to_saved_documents_with_the_reason(net: Net, served: dict) -> None:
    Path("keepstep-runs/live/token").write_text("wrong")
    assert "rejected the request" in net("clocks", code=1)
    save(Path("keepstep-runs/live"), served)
    assert "Stale: the controller at" in net("clocks")


def test_clocks_lists_offsets_and_hosts_without_an_estimate(net: Net, served: dict) -> None:
    served["clocks"]["hosts"][2] |= dict.fromkeys(("offset_ns", "drift_ppb", "bound_ns"))
    out = " ".join(net("clocks").split())
    assert "node0 reference" in out and "node1 -1,000.12 us 9.1 us +12.01 ppm" in out
    assert "node2 - - -" in out and "No estimate for node2." in out


def test_large_fleet_lists_the_largest_offsets_unless_asked(net: Net, served: dict) -> None:
    served |= documents(100)
    out = net("clocks")
    assert "node99 " in out and "node1 " not in out and "--all" in out
    assert "node1 " in net("clocks", "--all")


@pytest.mark.parametrize(
    ("measure", "key", "value", "shown"),
    [
        ("p50", "p50_ns", 5e6, "5 ms"),
        ("p99", "p99_ns", 5e6, "5 ms"),
        ("queueing", "queueing_ns", 5e6, "5 ms"),
        ("loss", "loss", 0.04, "4%"),
        ("corruption", "corruption", 0.04, "4%"),
    ],
)
def test_matrix_lists_the_worst_pair_in_a_narrow_terminal(
    net: Net, served: dict, monkeypatch: pytest.MonkeyPatch, measure: str, key: str, value: float, shown: str
) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    served["matrix"]["pairs"][5][key] = value
    out = " ".join(net("matrix", "--measure", measure, "--worst", "1").split())
    assert "2 node1 " in out and " 6 3 node2" in out and f"probes node1 node3 {shown} 150" in out


def test_diagnose_shows_evidence_and_alternatives_and_writes_the_svg(net: Net, served: dict) -> None:
    found = finding(
        link("node1", "leaf0"), hosts=["node1"], alternatives=[{"kind": "switch", "name": "leaf0"}]
    )
    served["diagnosis"]["findings"] = [found]
    out = net("diagnose")
    for text in ("1. link node1 -> leaf0 loses 2%", "25 of 1,200 probes", "told apart from: switch leaf0"):
        assert text in out
    assert json.loads(net("diagnose", "--json", "--svg", "out.svg"))["findings"] == [found]
    assert 'class="link suspect"' in Path("out.svg").read_text()
    assert "cannot write missing/out.svg" in net("diagnose", "--svg", "missing/out.svg", code=2)


def test_no_suspect_is_claimed_only_with_probes_on_known_paths(net: Net, served: dict) -> None:
    assert "No suspect on the probed paths." in net("diagnose")
    served["diagnosis"]["hosts"][3]["status"] = "silent"
    assert "paths, but no report from 1 host." in net("diagnose")
    served["diagnosis"]["links"] = []
    assert "No diagnosis: no path is known" in net("diagnose")
    served["matrix"]["pairs"][0]["lost"] = 150
    out = net("diagnose")
    assert "could not reach each other" in out and "node0 -> node1" in out
    served["matrix"]["pairs"] = []
    assert "No diagnosis: the last window has no usable probes" in net("diagnose")


@pytest.mark.parametrize("command", COMMANDS)
def test_host_names_stay_text(net: Net, served: dict, command: str) -> None:
    served |= documents(["[red]a\x1b[2J", "b"])
    served["diagnosis"]["hosts"][0]["status"] = "silent"
    out = net(command)
    assert "[red]a\\x1b[2J" in out and "\x1b" not in out


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('"sent": 150', '"sent": "150"', "pairs[0].sent is missing or invalid"),
        ('"loss": 0.0', '"loss": NaN', "pairs[0].loss is missing or invalid"),
        ("1800000000.0", "1e18", "measured_at is missing or invalid"),
        ("]}", "", "not valid JSON"),
    ],
)
def test_damaged_file_gets_one_line(net: Net, old: str, new: str, problem: str) -> None:
    file = save(Path("run"), documents()) / "net" / "matrix.json"
    file.write_text(file.read_text().replace(old, new))
    assert f"{file}: {problem}" in net("matrix", "--run", "run", code=2)


@pytest.mark.slow
def test_views_read_the_real_collectors_documents_from_the_first_window(net: Net, served: dict) -> None:
    collector, fleet = Collector(), SimulatedFleet(6, lost={"h1": 1})
    for windows in (0, 1, 11):
        fleet.run(collector, windows)
        state = "starting" if collector.summary().measured_at is None else "live"
        for name in served:
            served[name] = json.loads(
                with_header(to_json(collector.document(name)), state, collector.summary())
            )
        out = net("clocks") + net("matrix", "--measure", "loss") + net("diagnose", "--svg", "out.svg")
    assert "ppm" in out and "Worst pairs by loss" in out and "1. link h1 -> " in out


def test_monitor_that_outlived_its_hosts_gives_no_verdict(net: Net) -> None:
    by_name = documents(state="ended")
    del by_name["diagnosis"]["hosts"][1:]
    assert "No diagnosis: fewer than two hosts" in net("diagnose", "--run", str(save(Path("run"), by_name)))


@pytest.mark.slow
def test_views_name_the_rail(net: Net, served: dict) -> None:
    collector, rails = Collector(), SimulatedRails(3)
    rails.fleets["ib0"].lost["h1"] = 1
    rails.run(collector, 5)
    for name in served:
        served[name] = json.loads(with_header(to_json(collector.document(name)), "live", collector.summary()))
    out = net("diagnose", "--svg", "out.svg")
    assert "1. ib0: link h1 -> " in out and "Networks: eth0 (not used by the job), ib0, ib1." in out
    assert "h1 h0 ib0" in " ".join(net("matrix", "--measure", "loss").split())
    assert "No loss in" in net("matrix", "--measure", "loss", "--network", "ib1")
    assert "choose one of eth0, ib0, ib1" in net("matrix", "--network", "ib7", code=2)
    panels = network_panels(served["matrix"], served["diagnosis"] | {"live": True})
    assert panels["suspects"][0]["headline"].startswith("ib0: link h1")
