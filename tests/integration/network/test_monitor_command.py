"""`keepstep monitor` on loopback, with real processes that do not run as root."""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from keepstep.cli.main import run
from keepstep.client.connect import connection_to
from keepstep.config.addresses import parse_join
from keepstep.ledger.rundir import RunDirectory
from keepstep.system import private_files
from keepstep.wire.transport.auth import read_token
from tests.support.certificates import Authority
from tests.support.waiting import wait_until

TOKEN = "t" * 32


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TEST_PREFORK_SOCKET", "")  # a fork would have the libraries of every command
    private_files.replace(Path("token"), TOKEN)
    return tmp_path


@pytest.mark.timeout(300)
def test_hosts_join_leave_and_reconnect_to_a_restarted_collector(folder, capfd):
    tls = Authority(folder / "ca").issue("host")
    shared = ["--token-file", "token", "--tls-cert", tls.cert, "--tls-key", tls.key, "--tls-ca", tls.ca]
    collecting = ["--log-dir", "keepstep-runs/fleet", "--net-window", "0.5"]

    def start(name, *arguments):
        command = [sys.executable, "-m", "keepstep", "monitor", "--node", name, *shared, *arguments]
        process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        stack.callback(process.kill)
        return process

    def stop(process):
        children = psutil.Process(process.pid).children()
        process.terminate()
        assert process.wait(60) == 0
        assert not any(child.is_running() for child in children)

    def get(path, token=read_token(TOKEN)):  # noqa: B008
        with contextlib.closing(connection_to(endpoint, tls, 60)) as connection:
            connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            return response.status, response.read()

    def measured():
        return [pair for pair in json.loads(get("/api/net/matrix")[1])["pairs"] if pair["p50_ns"] is not None]

    run_dir = RunDirectory(folder / "keepstep-runs" / "fleet")
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(Path("log").open("a"))
        collector = start("a", *collecting)
        url = wait_until(run_dir.address, 90, poll_s=0.05).url
        endpoint = parse_join(url)[0]
        assert endpoint.host == "127.0.0.1"
        member = start("b", "--join", url)
        wait_until(lambda: len(measured()) == 2, 90, poll_s=0.05)
        # The collector's end of this connection lingers, so nobody is assigned the port during the restart.
        stack.enter_context(socket.create_connection((endpoint.host, endpoint.port), 60))
        assert get("/api/net/clocks", "wrong")[0] == get("/metrics", "wrong")[0] == 401
        assert b"keepstep_net_" in get("/metrics")[1]
        for process in (collector, member):
            libraries = Path(f"/proc/{process.pid}/maps").read_text()
            assert "libtorch" not in libraries and "/numpy/" not in libraries
        assert run(["monitor", "--log-dir", str(run_dir)]) == 2
        assert "another monitor is using" in capfd.readouterr().err

        stop(collector)
        assert run_dir.address(dead=True) is None
        assert run(["net", "matrix", "--json"]) == 0
        assert len(json.loads(capfd.readouterr().out)["pairs"]) == 2

        collector = start("a", *collecting, "--bind", str(endpoint))
        wait_until(run_dir.address, 90, poll_s=0.05)
        wait_until(lambda: len(measured()) == 2, 90, poll_s=0.05)
        stop(member)
        wait_until(
            lambda: [row["host"] for row in json.loads(get("/api/net/clocks")[1])["hosts"]] == ["a"],
            90,
            poll_s=0.05,
        )
        stop(collector)
    assert "host b left" in Path("log").read_text()
    assert "Traceback" not in Path("log").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--bind 0.0.0.0:0", "needs a token"),
        ("--join 127.0.0.1:1", "--token-file FILE"),
        ("--join 127.0.0.1:1 --net-window 2", "--net-window belongs on the collector"),
        ("--net-window 0.01", "--net-window must be between"),
        ("--net-topology bad.conf", "bad.conf"),
        ("--token-file token --log-dir .", "would be removed on exit"),
        ("--log-dir job", "run directory of a job"),
        ("--net-port {port}", "cannot use UDP port {port}"),
    ],
)
def test_bad_options_get_one_line(arguments, message, capfd):
    Path("bad.conf").write_text("SwitchName=s0 Nodes=h[1-\n")
    Path("job/logs").mkdir(parents=True)
    with socket.socket(type=socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        assert run(["monitor", *arguments.format(port=port).split()]) == 2
    [line] = capfd.readouterr().err.splitlines()
    assert message.format(port=port) in line
