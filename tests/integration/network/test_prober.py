"""Real prober processes on loopback, and their supervisor."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time

import psutil
import pytest

import keepstep
from keepstep.errors import WireError
from keepstep.monitor.network.encoding import decode_report, encode_message
from keepstep.monitor.network.messages import ProbePlan, Report
from keepstep.monitor.network.probing import child, process
from keepstep.monitor.network.probing.process import ProberError, ProberProcess
from tests.support import skewed_prober
from tests.support.simulated_probers import missing
from tests.support.skewed_prober import Skew

pytestmark = pytest.mark.integration

WINDOW_S, DEADLINE_S = 0.15, 60
PLAIN = [sys.executable, "-S", "-P", "-m", child.__name__]
EMPTY_PLAN = encode_message(ProbePlan(collector=1, window=0, window_s=1.0))


class Fleet:
    """Probers that all probe each other. Any loss fails the test, since loopback loses nothing."""

    def __init__(self, runner: asyncio.Runner) -> None:
        self.run = runner.run
        self.probers: dict[str, ProberProcess] = {}
        self.reports: dict[str, Report] = {}
        self.log: list[str] = []
        self.window = 0

    def add(self, host, address="127.0.0.1", token="token", **options) -> ProberProcess:
        self.probers[host] = ProberProcess(host, address, token, log_line=self.log.append, **options)
        return self.probers[host]

    def child(self, host) -> psutil.Process:
        return psutil.Process(self.probers[host]._child.pid)

    def step(self, *, without=(), lossless=True) -> dict[str, Report]:
        endpoints, answers = [report.endpoint for report in self.reports.values()], {}
        for host in self.probers.keys() - set(without):
            peers = tuple(endpoint for endpoint in endpoints if endpoint.host != host)
            plan = ProbePlan(collector=1, window=self.window, window_s=WINDOW_S, peers=peers)
            try:
                answers[host] = decode_report(self.run(self.probers[host].exchange(encode_message(plan))))
            except ProberError:
                continue
        self.window += 1
        self.reports |= answers
        for source in answers.values():
            for target in answers.values():
                assert not lossless or max(missing(source, target) or [0]) <= 0
        time.sleep(WINDOW_S)
        return answers

    def until(self, condition, **options) -> dict[str, Report]:
        deadline_s = time.monotonic() + DEADLINE_S
        while not condition(answers := self.step(**options)):
            assert time.monotonic() < deadline_s, (answers, self.log)
        return answers


def measured(answers) -> bool:
    a, b = answers.get("a"), answers.get("b")
    return bool(missing(a, b) and missing(b, a) and a.inbound[0].line and b.inbound[0].line)


@pytest.fixture
def fleet():
    with asyncio.Runner() as runner:
        fleet = Fleet(runner)
        yield fleet
        for prober in fleet.probers.values():
            runner.run(prober.close())


def has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize("address", ["localhost", "::1"])
def test_unprivileged_probers_measure_with_kernel_timestamps(fleet, address):
    if address == "::1" and not has_ipv6():
        pytest.skip("needs IPv6 on loopback")
    fleet.add("a", address, command=PLAIN)
    fleet.add("b", address, command=PLAIN)
    answers = fleet.until(lambda answers: measured(answers) and () in answers["a"].outbound[0].hops)
    assert fleet.child("a").uids().effective != 0
    assert answers["a"].timestamps == "software" and "garbage" not in answers["a"].rejected


def test_injected_offsets_and_steps_are_seen(fleet):
    hour_ns = 3600 * 10**9
    # The child's clock steps when the test sends it a signal.
    stepping = (
        f"import signal, sys; from {child.__name__} import main; steps = [];"
        "signal.signal(signal.SIGUSR1, lambda *_: steps.append(1));"
        f"sys.exit(main(lambda ns: ns + len(steps) * {hour_ns}))"
    )
    fleet.add("a", command=skewed_prober.command(Skew(offset_ns=-hour_ns)))
    fleet.add("b", command=[sys.executable, "-c", stepping])
    assert round(fleet.until(measured)["b"].inbound[0].line[1] / hour_ns) == 1
    fleet.child("b").send_signal(signal.SIGUSR1)
    fleet.until(lambda answers: answers["b"].clock_steps >= 1)
    answers = fleet.until(lambda now: measured(now) and not now["b"].stepped)
    assert round(answers["b"].inbound[0].line[1] / hour_ns) == 2


def test_probers_measure_in_user_time_if_the_kernel_refuses_timestamps(fleet):
    refused = (
        "import sys; from keepstep.monitor.network.probing import child, timestamps;"
        "timestamps.SO_TIMESTAMPING = 9999; sys.exit(child.main())"
    )
    fleet.add("a", command=[sys.executable, "-c", refused])
    fleet.add("b")
    assert fleet.until(measured)["a"].timestamps == "user"


def test_probes_with_another_token_are_rejected(fleet):
    fleet.add("a")
    fleet.add("b", token="another")
    report = fleet.until(
        lambda now: now["a"].inbound and "unauthenticated" in now["a"].rejected, lossless=False
    )
    assert sum(report["a"].inbound[0].received) == 0


def test_a_stopped_peer_with_full_sockets_causes_no_loss(fleet):
    fleet.add("a")
    fleet.add("b")
    endpoint = fleet.until(measured)["b"].endpoint

    def stop_and_fill(answers):
        if answers["b"].overflowed:
            return True
        fleet.child("b").suspend()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
            for size in [60_000] * 50 + [100] * 500:
                udp.sendto(bytes(size), (endpoint.address, endpoint.ports[0]))
        time.sleep(WINDOW_S)  # lets probes meet the full socket, on most runs
        fleet.child("b").resume()
        return False

    rejected = fleet.until(stop_and_fill)["b"].rejected
    assert rejected["overflow"] > 0 and rejected["garbage"] > 0 and not fleet.log
    fleet.until(measured)


def test_a_killed_prober_is_restarted_without_loss(fleet, monkeypatch):
    monkeypatch.setattr(process, "FIRST_BACKOFF_S", 0.2)
    fleet.add("a")
    fleet.add("b")
    before = fleet.until(measured)["b"].endpoint
    fleet.child("b").kill()
    fleet.until(lambda answers: measured(answers) and answers["b"].endpoint.incarnation != before.incarnation)
    assert len(fleet.log) == 1 and "prober on b failed" in fleet.log[0]


def test_a_bad_plan_or_a_cancelled_call_leaves_the_prober_running(fleet):
    prober = fleet.add("a")
    endpoint = fleet.step()["a"].endpoint
    with pytest.raises(WireError, match="not valid JSON"):
        fleet.run(prober.exchange(b"{"))
    fleet.child("a").suspend()
    with pytest.raises(TimeoutError):
        fleet.run(
            asyncio.wait_for(
                prober.exchange(encode_message(ProbePlan(collector=9, window=0, window_s=1))), 0.05
            )
        )
    with pytest.raises(ProberError, match="previous plan"):
        fleet.run(prober.exchange(EMPTY_PLAN))
    fleet.child("a").resume()
    report = fleet.until(bool)["a"]
    assert (report.endpoint, report.collector) == (endpoint, 1) and not fleet.log


def test_a_stalled_prober_is_killed_and_not_restarted_at_once(fleet, monkeypatch):
    monkeypatch.setattr(process, "FIRST_BACKOFF_S", 1000)
    prober = fleet.add("a")
    fleet.step()
    (stalled := fleet.child("a")).suspend()
    monkeypatch.setattr(process, "ANSWER_DEADLINE_S", 0.05)
    monkeypatch.setattr(process, "EXIT_DEADLINE_S", DEADLINE_S)
    for _ in range(2):
        with pytest.raises(ProberError, match="no answer within"):
            fleet.run(prober.exchange(EMPTY_PLAN))
    assert not stalled.is_running() and prober._child is None


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"first_port": 65530}, "use 0 to 65520"),
        ({"address": "0.0.0.0"}, "cannot probe from '0.0.0.0'"),
        ({"command": ["/nonexistent"]}, "cannot start it"),
        ({"command": ["sh", "-c", "exit 3"]}, "exited with code 3"),
        ({"command": ["echo", "a banner"]}, "not a report"),
    ],
)
def test_a_repeated_failure_is_logged_once(fleet, monkeypatch, options, reason):
    monkeypatch.setattr(process, "FIRST_BACKOFF_S", 0.0)
    monkeypatch.setattr(process, "EXIT_DEADLINE_S", DEADLINE_S)
    prober = fleet.add("a", **options)
    for _ in range(2):
        with pytest.raises(ProberError, match=reason):
            fleet.run(prober.exchange(EMPTY_PLAN))
    assert len(fleet.log) == 1


def test_a_busy_port_is_named(fleet):
    fleet.add("a")
    port = min(fleet.step()["a"].endpoint.ports)
    with pytest.raises(ProberError, match=f"cannot bind UDP port {port} on 127.0.0.1"):
        fleet.run(fleet.add("b", first_port=port).exchange(EMPTY_PLAN))


def test_the_prober_exits_when_its_parents_pipe_closes():
    root = os.path.dirname(os.path.dirname(keepstep.__file__))
    done = subprocess.run(PLAIN, input=b"", env={**os.environ, "PYTHONPATH": root}, timeout=DEADLINE_S)
    assert done.returncode == 0
