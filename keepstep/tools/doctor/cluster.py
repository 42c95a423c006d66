"""The checks of `keepstep doctor --join`: controller reachability, clock offsets and link speeds."""

from __future__ import annotations

import http.client
import json
import statistics
import time
from collections.abc import Iterator, Sequence
from typing import Any

from keepstep.client.connect import (
    NotReachable,
    check_agent_reachable,
    connection_to,
    probe_controller,
    send_request,
)
from keepstep.config.addresses import Endpoint
from keepstep.core.text import counted, size
from keepstep.errors import UsageError
from keepstep.tools.doctor.host import Check, Outcome
from keepstep.wire.transport.tls import TlsFiles

CLOCK_TRIES = 8
MAX_CLOCK_OFFSET_S = 0.1
SLOW_LINK_BYTES_PER_S, BAD_LINK_BYTES_PER_S = 100e6, 10e6
MIN_SHARE_OF_MEDIAN = 0.5
HIGH_LATENCY_S = 0.005
TIMEOUT_S = 15.0


class _Forbidden(Exception):  # noqa: N818  # a read-only token is not an error
    """The token does not permit this request."""


class ControllerChecks:
    """Runs the checks that go through one controller."""

    def __init__(self, endpoint: Endpoint, token: str, tls: TlsFiles | None) -> None:
        self._endpoint, self._token, self._tls = endpoint, token, tls

    def checks(self) -> Iterator[Check]:
        """Yield all cluster checks. An unreachable controller gives a single failed check."""
        name = f"controller {self._endpoint}"
        try:
            info = probe_controller(self._endpoint, self._token, self._tls)
            check_agent_reachable(info, self._endpoint)
        except (NotReachable, UsageError) as error:
            yield Check(name, "failed", str(error), "check that it is running and that no firewall blocks it")
            return
        yield Check(name, "ok", f"runs job {info.job}; this machine connects from {info.local_address}")
        try:
            yield self._clock()
            yield from network_checks(self._request("POST", "/api/network"))
        except _Forbidden as error:
            fix = "to measure the network, use the job's full token: the `token` file next to token.read"
            yield Check("network", "warning", f"not measured: {error}", fix)
        except (OSError, http.client.HTTPException, ValueError, KeyError) as error:
            yield Check(name, "failed", f"stopped responding: {error}", "see its log")

    def _request(self, method: str, path: str) -> Any:
        connection = connection_to(self._endpoint, self._tls, TIMEOUT_S)
        try:
            answer = send_request(connection, self._token, method, path)
            value = json.loads(answer.read(16 << 20))
        finally:
            connection.close()
        if answer.status == http.client.FORBIDDEN:
            raise _Forbidden(value["error"])
        if answer.status != 200:
            raise ValueError(value.get("error", f"HTTP status {answer.status}"))
        return value

    def _clock(self) -> Check:
        """Estimate the clock offset at the midpoint of a request. The error is at most half the round trip."""
        connection = connection_to(self._endpoint, self._tls, TIMEOUT_S)
        best_s, ahead_s = float("inf"), 0.0
        try:
            for _ in range(CLOCK_TRIES):
                before_ns = time.time_ns()
                answer = send_request(connection, self._token, "GET", "/api/clock")
                value = json.loads(answer.read(1 << 16))
                after_ns = time.time_ns()
                if (after_ns - before_ns) / 2e9 < best_s:
                    best_s = (after_ns - before_ns) / 2e9
                    ahead_s = (int(value["ns"]) - (before_ns + after_ns) // 2) / 1e9
        finally:
            connection.close()
        return _clock_check(
            "clock", f"the controller's is {_ahead(ahead_s, best_s)} this machine's", ahead_s, best_s
        )


def network_checks(found: dict[str, Any]) -> Iterator[Check]:
    """Yield one check for all clocks, one for all links, and one for each outlier."""
    yield from _clocks(found["clocks"])
    yield from _links(found["links"], len(found["nodes"]))


def _clocks(clocks: Sequence[dict[str, Any]]) -> Iterator[Check]:
    measured = [one for one in clocks if one["ahead_s"] is not None]
    for one in clocks:
        name = f"clock of {one['node']}"
        if one["ahead_s"] is None:
            yield Check(name, "warning", f"unknown: {one['detail']}", "check that its agent is running")
        elif abs(one["ahead_s"]) - one["error_s"] > MAX_CLOCK_OFFSET_S:
            found = f"{_ahead(one['ahead_s'], one['error_s'])} the controller's"
            yield _clock_check(name, found, one["ahead_s"], one["error_s"])
    if measured:
        worst = max(measured, key=lambda one: abs(one["ahead_s"]))
        found = (
            f"{len(measured)} nodes, at most {1000 * abs(worst['ahead_s']):.1f} ms (± {1000 * worst['error_s']:.1f}) "
            "from the controller's"
        )
        yield Check("clocks of nodes", "ok", found)


def _clock_check(name: str, found: str, ahead_s: float, error_s: float) -> Check:
    far = abs(ahead_s) - error_s > MAX_CLOCK_OFFSET_S
    fix = (
        "synchronize the clocks (chrony): recoveries compare the times of files, and logs are merged by time"
    )
    return Check(name, "warning" if far else "ok", found, fix)


def _ahead(ahead_s: float, error_s: float) -> str:
    word = "ahead of" if ahead_s >= 0 else "behind"
    return f"{1000 * abs(ahead_s):.1f} ms (± {1000 * error_s:.1f}) {word}"


def _links(links: Sequence[dict[str, Any]], nodes: int) -> Iterator[Check]:
    if not links:
        yield Check("network", "ok", f"{counted(nodes, 'node')}: there is no link to measure")
        return
    rates = [link["bytes_per_s"] for link in links if link["bytes_per_s"]]
    middle = statistics.median(rates) if rates else 0.0
    for link in links:
        check = _link(link, middle)
        if check.outcome != "ok" or len(links) <= 4:
            yield check
    if rates:
        latency_s = max(link["latency_s"] for link in links if link["bytes_per_s"])
        found = (
            f"{len(rates)} of {len(links)} links between neighboring nodes: {size(int(min(rates)))}/s "
            f"to {size(int(max(rates)))}/s, round trips up to {1000 * latency_s:.2f} ms"
        )
        yield Check("network", "ok" if len(rates) == len(links) else "failed", found, "see the links above")


def _link(link: dict[str, Any], middle: float) -> Check:
    name, rate = f"{link['from']} to {link['to']}", link["bytes_per_s"]
    if not rate:
        fix = "nodes must reach each other on any TCP port: open the firewall between the nodes"
        return Check(name, "failed", str(link["detail"]), fix)
    found = f"{size(int(rate))}/s, round trip {1000 * link['latency_s']:.2f} ms"
    outcome: Outcome = "ok"
    fix = "check the cable, the switch port, and that --advertise selects the intended network"
    if rate < BAD_LINK_BYTES_PER_S:
        outcome = "failed"
    elif (
        rate < SLOW_LINK_BYTES_PER_S
        or rate < MIN_SHARE_OF_MEDIAN * middle
        or link["latency_s"] > HIGH_LATENCY_S
    ):
        outcome = "warning"
        found += f"; the median is {size(int(middle))}/s"
    return Check(name, outcome, found, fix)
