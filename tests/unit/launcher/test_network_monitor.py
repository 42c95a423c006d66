"""The fleet monitor's options in a job, and what happens to a window's results."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from keepstep.config.options import RunOptions, resolve_run_options
from keepstep.core.events import NetworkRated, SignalSeen
from keepstep.core.network.findings import Device, FabricLink, NetworkFinding
from keepstep.core.network.summary import HostSummary, Summary
from keepstep.core.policy.rules import DEFAULT_RULES, Policy
from keepstep.errors import UsageError
from keepstep.launcher.addresses import check_ports_free
from keepstep.launcher.head import _Job
from keepstep.launcher.policy_lint import network_warnings, unreachable_rules
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger

TOPOLOGY = "SwitchName=leaf0 Nodes=node[0-2]\n"


def options_of(folder: Path, **given: str) -> RunOptions:
    return resolve_run_options(
        given,
        script="timeit",
        args=(),
        launch="module",
        both=False,
        environ={"KEEPSTEP_JOB_TOKEN": "a-token-of-these-tests"},
        directory=folder,
    )


def test_the_monitor_is_off_by_default(tmp_path: Path) -> None:
    assert options_of(tmp_path).network is None


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"net_window": "5"}, "--net-window is set but --net-monitor is missing"),
        ({"net_topology": "x"}, "--net-topology is set but --net-monitor is missing"),
        ({"net_monitor": "yes", "net_window": "0"}, "--net-window must be between 0.5s and 60s"),
        ({"net_port": "65530"}, "--net-port .*65,?520"),
    ],
)
def test_bad_options_are_rejected(tmp_path: Path, given: dict[str, str], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        options_of(tmp_path, **given)


def test_a_wildcard_probe_address_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="--net-address"):
        check_ports_free(options_of(tmp_path, net_address="0.0.0.0").node, "127.0.0.1")


def test_a_bad_topology_is_rejected_with_its_name_and_line(tmp_path: Path) -> None:
    path = tmp_path / "site.conf"
    path.write_text(f"{TOPOLOGY}nonsense\n")
    with pytest.raises(UsageError, match=f"^{path}, line 2"):
        options_of(tmp_path, net_monitor="yes", net_topology=str(path))


def test_the_topology_may_be_a_pipe(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.write(writer, TOPOLOGY.encode())
    os.close(writer)
    try:
        network = options_of(tmp_path, net_monitor="yes", net_topology=f"/dev/fd/{reader}").network
    finally:
        os.close(reader)
    assert network is not None and network.topology == TOPOLOGY


def test_only_the_controllers_node_needs_the_topology_file(tmp_path: Path) -> None:
    cluster = {"nnodes": "2", "node_rank": "1", "rdzv_endpoint": "127.0.0.1:29400"}
    assert options_of(tmp_path, net_monitor="yes", net_topology=str(tmp_path / "absent"), **cluster).joins


def test_a_policy_without_network_rules_gets_a_warning() -> None:
    saved = Policy(rules=tuple(rule for rule in DEFAULT_RULES if rule.source != "network"))
    assert "will not be drained" in network_warnings(saved)[0]
    assert not network_warnings(Policy()) and not list(unreachable_rules(Policy()))


def test_a_window_reaches_the_state_machine_health_and_metrics(tmp_path: Path) -> None:
    link = FabricLink(Device("node1", "host"), Device("leaf0", "switch"))
    found = NetworkFinding(
        component=link, symptom="loss", value=0.02, score=9, flows=9, bad_flows=9, probes=9, lost=9
    )

    async def window() -> None:
        with Ledger(tmp_path / "ledger.sqlite") as ledger:
            options = options_of(tmp_path, net_monitor="yes")
            job = _Job(options, RunDirectory(tmp_path), ledger, ("127.0.0.1", 1), ("127.0.0.1",) * 2, None)
            job.terminal.close()
            controller = job.controller
            controller._links["node1"] = Mock(connected=True, late=0)
            job.monitor._on_window(Summary(findings=(found,), hosts={"node1": HostSummary(reporting=True)}))
            assert controller._events.get_nowait() == NetworkRated(impaired={"node1": 0.02})
            assert isinstance(controller._events.get_nowait(), SignalSeen)
            (reading,) = controller.health.report()["nodes"]["node1"]["readings"]
            assert reading["verdict"] == "2 windows of 5 s: drain (network-uplink)"
            assert b"keepstep_net_" in controller.metrics.text()
            await job.monitor.close()

    asyncio.run(window())


@pytest.mark.slow
def test_the_launcher_does_not_import_the_mathematics() -> None:
    modules = "keepstep.launcher.head, keepstep.launcher.node, keepstep.launcher.network_monitor"
    code = f"import sys, {modules}; assert not {{'numpy', 'scipy'}} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=100)
