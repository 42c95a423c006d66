"""When the controller's node is lost, another node takes over without losing a step."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from pathlib import Path

import psutil
import pytest

from keepstep.agent.control.client import PING_INTERVAL_S, PING_TIMEOUT_S
from keepstep.agent.control.failover import read_followers
from keepstep.client.job import status_of
from keepstep.client.step_reports import compare
from keepstep.core.state.nodes import AgentConnectionState
from keepstep.dashboard.documents import Documents
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import DDP, HOT, keepstep, reference
from tests.integration.launchers import Launchers
from tests.integration.nodes import Cluster, cluster, permit
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

FAST_FAILOVER = ("--takeover-timeout", "2")


def controller_dir(folder: Path, number: int = 2) -> RunDirectory | None:
    """Return the run directory of the second or a later controller, if any. A split vote skips a term."""
    found = [path.parent for path in folder.rglob("controller-*-*/controller.json")]
    found.sort(key=lambda path: int(path.name.split("-")[1]))
    return RunDirectory(found[number - 2]) if len(found) > number - 2 else None


def console(run_dir: RunDirectory) -> str:
    return (run_dir.path / "console.txt").read_text()


def assert_nothing_lost(run_dir: RunDirectory, logs: str) -> None:
    """Assert that the controller exits with the job, and that its ledger is valid and shows no lost steps."""
    wait_until(lambda: run_dir.address() is None, 20, "the controller to exit", details=lambda: logs)
    with LedgerReader(run_dir.ledger) as ledger:
        assert ledger.verify().flaw is None
        closed = [entry.value() for entry in ledger.entries() if entry.kind == "incident_closed"]
    assert {one["steps_lost"] for one in closed} == {0}, logs


def test_job_matches_baseline_after_permanent_loss_of_node_0(references: Path, tmp_path: Path) -> None:
    baseline = reference(references, DDP, 2)
    permit(tmp_path, 6)
    job = Launchers(tmp_path, "abc", spares=1, options=FAST_FAILOVER)
    try:
        for node in range(3):
            job.start(node)
        job.until(lambda: job.hot_spares() == 1, "a hot spare")
        job.until(lambda: "node1 or node2 will take over the job" in job.output(0), "two followers")
        output = keepstep("status", "--run", str(job.run_dir(0)))
        assert re.search("if the controller fails, one of node., node. will replace it", output), output
        dashboard = Documents(RunDirectory(job.run_dir(0)))
        assert dashboard.state()["connection"] == "live"
        permit(tmp_path, 20)
        job.until(lambda: job.reached(10), "step 10")
        for process in (job.processes[0], *workers_of(job.run_dir(0)).values()):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        job.processes[0].wait()
        job.until(lambda: job.reached(19), "the recovery under another controller")
        run_dir = controller_dir(tmp_path)
        assert run_dir is not None, job.logs()

        address = run_dir.address()
        assert address is not None
        old_status = keepstep("status", "--run", str(job.run_dir(0)))
        assert f"the job continues there:\n  keepstep status --join {address.url}" in old_status
        job.until(lambda: dashboard.state()["connection"] == "live", "the dashboard to follow the controller")
        assert dashboard.state()["status"]["run_dir"] == address.url
        with LedgerReader(run_dir.ledger) as ledger:
            (closed,) = [entry.value() for entry in ledger.entries() if entry.kind == "incident_closed"]
        assert closed["total_s"] > 2, "the incident must include the time without a controller"

        # Kill only the controller process. Its node restarts it from the same ledger.
        psutil.Process(address.pid).kill()
        job.until(
            lambda: console(run_dir).count("resuming from ledger entry") == 2, "the same controller again"
        )
        for node in (1, 2):
            job.until(lambda: job.output(node).count("reconnected to the controller") == 2, f"node {node}")  # noqa: B023

        # A restarted launcher is given the old controller address and finds the new one.
        for node in (1, 2):
            job.processes[node].kill()
            job.processes[node].wait()
            job.start(node)
            job.until(
                lambda: f"the agent of node{node} has reconnected" in console(run_dir),  # noqa: B023
                f"node {node}",
            )

        # Node 0 comes back and is started with its original command.
        job.start(0)
        assert job.processes[0].wait(60) == 2, job.logs()
        error = job.output(0).splitlines()[-1]
        assert "another node has replaced it" in error and "keepstep agent --join http" in error

        shown = keepstep("status", "--run", str(run_dir.path))
        assert "running" in shown and "will replace it" not in shown, (
            "two nodes are too few for another failover"
        )
        permit(tmp_path, 1000)
        codes = {node: job.processes[node].wait(90) for node in (1, 2)}
        assert codes == {1: 0, 2: 0}, job.logs()
        compared = compare(baseline.reports, job.reports())
        assert compared.identical, f"{compared.difference}\n{job.logs()}"
        assert_nothing_lost(run_dir, job.logs())
    finally:
        job.end()


def test_node_0_whose_rank_was_replaced_returns_as_a_spare_node(tmp_path: Path) -> None:
    permit(tmp_path, 6)
    job = Launchers(tmp_path, "abc", spares=1, options=FAST_FAILOVER)
    try:
        for node in range(3):
            job.start(node)
        job.until(lambda: "node1 or node2 will take over the job" in job.output(0), "two followers")
        permit(tmp_path, 10)
        job.until(lambda: job.reached(9), "step 9")
        suspended = [psutil.Process(job.processes[0].pid), *workers_of(job.run_dir(0)).values()]
        for process in suspended:
            process.suspend()
        permit(tmp_path, 20)
        job.until(lambda: job.reached(19), "the recovery under another controller")
        for process in suspended:
            process.resume()
        job.until(lambda: not any(worker.is_running() for worker in suspended[1:]), "the old rank to exit")
        run_dir = controller_dir(tmp_path)
        assert run_dir is not None
        job.until(lambda: "node0 has reconnected" in console(run_dir), "node 0 to rejoin")
        with LedgerReader(run_dir.ledger) as ledger:
            (closed,) = [entry.value() for entry in ledger.entries() if entry.kind == "incident_closed"]
        assert closed["total_s"] > 2, "the incident must include the stall"
        assert re.search("at step (9|10) ", closed["reason"]), (
            "the step must come from the survivors, not the ledger"
        )

        # The launcher is now like any other node's, so a signal stops only its own node.
        job.until(lambda: "join the next controller" in job.output(0), "the old controller to exit")
        job.processes[0].send_signal(signal.SIGINT)
        assert job.processes[0].wait(60) == 128 + signal.SIGINT, job.logs()
        permit(tmp_path, 1000)
        assert [job.processes[node].wait(90) for node in (1, 2)] == [0, 0], job.logs()
    finally:
        job.end()


def test_two_superseded_controllers_cost_no_rank(references: Path, tmp_path: Path) -> None:
    """The first shares its process with node 0's agent. Replacing the second takes that agent's vote."""
    baseline = reference(references, DDP, 2)
    permit(tmp_path, 6)
    job = Launchers(tmp_path, "abc", spares=0, options=FAST_FAILOVER)

    def pause_until_replaced(pid: int, successor: int) -> RunDirectory:
        psutil.Process(pid).suspend()
        job.until(lambda: controller_dir(tmp_path, successor), "another controller")
        psutil.Process(pid).resume()
        run_dir = controller_dir(tmp_path, successor)
        assert run_dir is not None
        job.until(lambda: len(status_of(run_dir)["deputies"]) == 2, "two followers")
        job.until(lambda: "will take over the job" in console(run_dir), "their commit")
        return run_dir

    try:
        for node in range(3):
            job.start(node)
        job.until(lambda: "node1 or node2 will take over the job" in job.output(0), "two followers")
        job.until(lambda: job.reached(5), "step 5")
        second = pause_until_replaced(job.processes[0].pid, successor=2)
        address = second.address()
        assert address is not None
        assert f"keepstep status --join {address.url}" in keepstep("status", "--run", str(job.run_dir(0)))
        permit(tmp_path, 20)
        job.until(lambda: job.reached(19), "step 19")
        third = pause_until_replaced(address.pid, successor=3)
        job.until(lambda: second.address() is None, "the second controller to exit")
        permit(tmp_path, 1000)
        assert [process.wait(90) for process in job.processes.values()] == [0, 0, 0], job.logs()
        compared = compare(baseline.reports, job.reports())
        assert compared.identical, f"{compared.difference}\n{job.logs()}"
        assert status_of(third)["incidents"] == 0, console(third)
    finally:
        job.end()


def test_suspension_for_longer_than_the_isolation_timeout_ends_no_node(
    references: Path, tmp_path: Path
) -> None:
    baseline = reference(references, DDP, 2)
    permit(tmp_path, 6)
    job = Launchers(tmp_path, "ab", spares=0, options=("--isolation-timeout", "15"))
    try:
        for node in range(2):
            job.start(node)
        job.until(lambda: job.reached(5), "step 5")
        first, second = (
            [psutil.Process(job.processes[node].pid), *workers_of(job.run_dir(node)).values()]
            for node in range(2)
        )
        # Node 1 is stopped while it waits for the answer to a ping, and is resumed first.
        for processes, duration_s in ((first, PING_INTERVAL_S + 1), (second, PING_TIMEOUT_S + 1)):
            for process in processes:
                process.suspend()
            time.sleep(duration_s)
        for processes in (second, first):
            for process in reversed(processes):
                process.resume()
            time.sleep(1)
        permit(tmp_path, 1000)
        assert [job.processes[node].wait(90) for node in (1, 0)] == [0, 0], job.logs()
        assert compare(baseline.reports, job.reports()).identical and not job.ledger("incident"), job.logs()
    finally:
        job.end()


def kill_a_rank(job: Cluster, host: str) -> None:
    """Kill a rank on a node other than `host`, which runs the controller."""
    (victim, *_) = [node for name, node in job.nodes.items() if name != host and not node.spare]
    (worker,) = victim.workers().values()
    worker.kill()


def test_job_survives_two_consecutive_failovers(references: Path, tmp_path: Path) -> None:
    baseline = reference(references, DDP, 2)
    arguments = (*DDP, *HOT, "--step-s", "0.02")
    layout = {"ranks_per_node": 1, "spare_nodes": 2, "spares": 2}
    with cluster(tmp_path, arguments, **layout, permitted=6, options=FAST_FAILOVER) as job:
        job.wait_for_spares(["hot", "hot"])
        job.wait_until(lambda: "will take over the job" in job.controller.output, 30, "followers")
        job.signal_controller(signal.SIGKILL)
        job.wait_until(lambda: controller_dir(tmp_path), 60, "another controller")
        permit(tmp_path, 20)
        job.wait_for_step(10)

        run_dir = controller_dir(tmp_path)
        assert run_dir is not None
        host = job.nodes[run_dir.path.parent.parent.name]
        kill_a_rank(job, host.name)
        permit(tmp_path, 40)
        job.wait_for_step(30)

        # Kill that whole node, including the second controller and possibly a rank.
        (second,) = [psutil.Process(address.pid) for address in [run_dir.address()] if address is not None]
        host.kill([second, *host.processes()])
        permit(tmp_path, 1000)
        job.wait_until(lambda: controller_dir(tmp_path, 3), 30, "a third controller")
        third = controller_dir(tmp_path, 3)
        assert third is not None
        others = [node for node in job.nodes.values() if node is not host]
        job.wait_until(lambda: all(node.agent.exit_code is not None for node in others), 90, "the job's end")
        logs = "\n".join(path.read_text() for path in tmp_path.rglob("controller-*/console.txt"))
        assert [node.agent.exit_code for node in others] == [0, 0, 0], f"{logs}\n{job.last_output()}"
        compared = compare(baseline.reports, job.reports())
        assert compared.identical, f"{compared.difference}\n{logs}"
        assert_nothing_lost(third, logs)


def test_agent_that_was_down_during_a_failover_finds_the_new_controller(tmp_path: Path) -> None:
    layout = {"ranks_per_node": 1, "spare_nodes": 2, "spares": 0}
    with cluster(tmp_path, DDP, **layout, permitted=6, options=FAST_FAILOVER) as job:
        absent = next(node for node in job.nodes.values() if node.spare)
        job.wait_until(
            lambda: (
                all(len(read_followers(node.run_dir)[1]) == 4 for node in job.nodes.values())
                and re.search(r"fails, (\S+, ){2}\S+ or \S+ will take over", job.controller.output)
            ),
            60,
            "four followers",
        )
        job.signal_controller(signal.SIGKILL)
        absent.kill()
        absent.agent.process.wait()
        job.wait_until(lambda: controller_dir(tmp_path), 60, "another controller")
        absent.start()

        def all_connected() -> bool:
            status = status_of(controller_dir(tmp_path))
            return (
                status["live"]
                and [node["state"] for node in status["nodes"]] == [AgentConnectionState.CONNECTED] * 4
            )

        job.wait_until(all_connected, 60, "the agent to rejoin")
        permit(tmp_path, 1000)
        job.wait_until(lambda: all(n.agent.exit_code is not None for n in job.nodes.values()), 90, "the end")
        assert absent.agent.exit_code == 0, job.last_output()
