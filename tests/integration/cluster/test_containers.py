"""An unmodified FSDP2 script in containers, with two rails and a management network of 10 Mbit/s."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import pytest

from tests.integration.nodes import permit
from tests.support.containers import TIMEOUT_S, ContainerJob
from tests.support.fabric import Fabric, RailFabric, rail_fabric_or_skip

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(1200)]

STEPS, STAGE_STEPS = 100, 15
SCRIPT = (str(Path(__file__).parents[1] / "scripts" / "plain_fsdp.py"), str(STEPS))
GRADIENT_BYTES = 4 * 2 * (256 * 256 + 256)  # of the script's whole model
RAILS = {"NCCL_SOCKET_IFNAME": "^mgmt,lo"}
Baseline = Callable[[int], list[str]]


def results(folder: Path) -> list[str]:
    return [path.read_text() for path in sorted(folder.glob("result-*.txt"))]


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> Baseline:
    @functools.cache
    def under_torchrun(ranks: int) -> list[str]:
        permit(folder := tmp_path_factory.mktemp("baseline"), STEPS)
        torchrun = (sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", str(ranks))
        rendezvous = ("--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1")
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        subprocess.run(
            [*torchrun, *rendezvous, *SCRIPT], cwd=folder, env=environment, timeout=TIMEOUT_S, check=True
        )
        assert len(results(folder)) == ranks
        return results(folder)

    return under_torchrun


def limit_management(net: RailFabric) -> None:
    for wire in net.management.wires:
        net.management.limit(wire, 10)


@contextlib.contextmanager
def training(
    folder: Path, hosts: int, *options: str, environment: Mapping[str, str] = RAILS
) -> Iterator[ContainerJob]:
    """Yield a job with ranks on node0 and node1 that waits for data after its first steps."""
    permit(folder, STAGE_STEPS)
    arguments = ("--nnodes", "2", *options, *SCRIPT)
    with rail_fabric_or_skip([f"node{rank}" for rank in range(hosts)], leaves=1, spines=0) as net:
        limit_management(net)
        with ContainerJob(net, folder, arguments, environment) as job:
            wait_for_step(job, STAGE_STEPS - 1)
            yield job


def wait_for_step(job: ContainerJob, step: int) -> None:
    job.until(lambda: job.status()["published"] >= step, f"step {step}")


@contextlib.contextmanager
def while_training(job: ContainerJob) -> Iterator[None]:
    """Enter during the next steps, and wait for the last of them afterwards."""
    first = int((job.folder / "permit").read_text())
    permit(job.folder, first + STAGE_STEPS)
    wait_for_step(job, first + 3)
    yield
    wait_for_step(job, first + STAGE_STEPS - 1)


def assert_ends_like(job: ContainerJob, expected: list[str]) -> None:
    permit(job.folder, STEPS)
    assert job.exit_code() == 0, job.last_output()
    assert results(job.folder) == expected, job.last_output()
    assert not any(incident["steps_lost"] for incident in job.ledger("incident_closed")), job.last_output()
    assert not any(generation["fresh"] for generation in job.ledger("generation")[1:]), job.last_output()


def assert_next_steps_use_the_rail(job: ContainerJob) -> None:
    """Check the traffic of healthy steps. That of a whole job would mostly measure how long it has waited."""
    before = {node: job.net.sent_bytes(node) for node in set(job.nodes_of_ranks())}
    with while_training(job):
        pass
    mirror_bytes = STAGE_STEPS * GRADIENT_BYTES / len(before)
    for node, earlier in before.items():
        sent = {name: count - earlier[name] for name, count in job.net.sent_bytes(node).items()}
        assert sent["rail0"] > 10 * sent["mgmt0"], (node, sent)
        assert sent["rail0"] > mirror_bytes > 2 * sent["mgmt0"], (node, sent)


def test_job_survives_the_loss_of_a_worker_a_rail_and_the_controllers_node(
    tmp_path: Path, baseline: Baseline
) -> None:
    options = ("--nproc-per-node", "2", "--takeover-timeout", "5", "--record-ack", "10s", "--net-monitor")
    with training(tmp_path, 4, *options) as job:
        net = job.net
        assert_next_steps_use_the_rail(job)

        with while_training(job):
            job.kill_rank(3)
        job.until(lambda: job.ledger("incident_closed"), "the recovery")

        with while_training(job):
            net.rails[0].take_down(net.rails[0].downlink("node1"))
        job.until(lambda: "node1" not in job.nodes_of_ranks(), "the ranks to leave node1")
        job.until(
            lambda: sorted(job.status()["deputies"]) == ["node2", "node3"], "followers that reach each other"
        )

        with while_training(job):
            for plane in net.planes:
                plane.take_down(plane.downlink("node0"))
            job.kill("node0")
            job.follow_failover()
        assert f"//{net.hosts[job.leader]}:" in job.run_dir.address().url
        assert_next_steps_use_the_rail(job)
        assert_ends_like(job, baseline(4))
        assert len(job.ledger("incident_closed")) == 3, job.last_output()
        for node in net.hosts:
            sent = net.sent_bytes(node)
            assert sent["rail0"] > sent["mgmt0"] and sent["rail1"] > 0, (node, sent)


def interrupt(job: ContainerJob, node: str, planes: Sequence[Fabric]) -> None:
    """Take a node's links down for three seconds."""
    with while_training(job):
        for plane in planes:
            plane.take_down(plane.downlink(node))
        time.sleep(3.0)
        job.net.heal()
        limit_management(job.net)


@pytest.mark.parametrize("spares", [0, 1])
def test_link_that_is_down_for_three_seconds_costs_no_step(
    tmp_path: Path, baseline: Baseline, spares: int
) -> None:
    with training(tmp_path, 2 + spares, "--spares", str(spares)) as job:
        net = job.net
        interrupt(job, job.leader, net.planes)
        for planes in ([net.management], [net.rails[0]], net.planes):
            interrupt(job, job.nodes_of_ranks()[1], planes)
        assert_ends_like(job, baseline(2))


def test_job_on_the_management_network_of_two_machines_says_what_it_lacks(tmp_path: Path) -> None:
    one_rank = ("--nnodes", "1", "--bind", "mgmt0:29400")  # its mirror is the only traffic
    with training(tmp_path, 2, *one_rank, environment={"GLOO_SOCKET_IFNAME": "ib9"}) as job:
        launcher = job.launchers["node0"]
        permit(tmp_path, STEPS)
        slow = r"mirrors delay each step by at least \d+%: .* to node\d \(10\.1\.\d\.1\) at [\d.]+ \w+/s\. Select a faster network"
        job.until(lambda: re.search(slow, launcher.output), "the warning")
        assert "ignoring GLOO_SOCKET_IFNAME=ib9" in launcher.output
        assert "no controller failover, because that needs two machines besides" in launcher.output


def test_large_mirror_stays_complete_when_its_second_rail_fails(tmp_path: Path) -> None:
    one_rank = ("--nnodes", "1", "--bind", "mgmt0:29400")  # its mirror is the only traffic
    with training(tmp_path, 2, *one_rank, environment=RAILS | {"WIDTH": "1024"}) as job:
        (node,) = job.nodes_of_ranks()
        (other,) = set(job.net.hosts) - {node}
        job.until(lambda: other in str(job.status()["nodes"]), "the second node")
        with while_training(job):
            pass
        sent = job.net.sent_bytes(node)
        assert min(sent["rail0"], sent["rail1"]) > 10e6 > sent["mgmt0"], sent
        job.net.rails[1].take_down(job.net.rails[1].downlink(other))
        with while_training(job):
            pass
        assert "no mirror covers" not in job.launchers["node0"].output
        assert not job.status()["mirrors"]["uncovered_ranks"]
