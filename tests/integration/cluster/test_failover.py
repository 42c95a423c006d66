"""The controller's machine is lost for good: another node goes on in its place, and no step is lost."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from pathlib import Path

import psutil
import pytest

from keepstep.client.step_reports import compare
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import DDP, HOT, keepstep, reference
from tests.integration.launchers import Launchers
from tests.integration.nodes import Cluster, cluster, permit

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

SOON = ("--takeover-timeout", "2")


def new_place(folder: Path, term: int = 2) -> RunDirectory | None:
    """The run directory of the controller of this term: the first one's is 1."""
    found = [path.parent for path in folder.rglob(f"controller-{term}-*/controller.json")]
    return RunDirectory(found[0]) if found else None


def console(place: RunDirectory) -> str:
    return (place.path / "console.txt").read_text()


def assert_nothing_lost(place: RunDirectory, story: str) -> None:
    """Its ledger has the whole job, and it does not outlive that."""
    deadline_s = time.monotonic() + 20
    while place.address() is not None:
        assert time.monotonic() < deadline_s, story
        time.sleep(0.05)
    with LedgerReader(place.ledger) as ledger:
        assert ledger.verify().flaw is None
        closed = [entry.value() for entry in ledger.entries() if entry.kind == "incident_closed"]
    assert {one["steps_lost"] for one in closed} == {0}, story


def test_node_0_of_several_dies_for_good_and_the_job_ends_as_if_nothing_had_been(
    references: Path, tmp_path: Path
) -> None:
    undisturbed = reference(references, DDP, 2)
    permit(tmp_path, 6)
    job = Launchers(tmp_path, "abc", spares=1, options=SOON)
    try:
        for node in range(3):
            job.start(node)
        job.until(lambda: job.hot_spares() == 1, "a hot spare")
        job.until(lambda: "node1 or node2 goes on with the job" in job.said(0), "two deputies")
        said = keepstep("status", "--run", str(job.run_dir(0)))
        assert re.search("should the controller be lost, one of node., node. goes on in its place", said), (
            said
        )
        permit(tmp_path, 20)
        job.until(lambda: job.reached(10), "step 10")
        for process in (job.processes[0], *workers_of(job.run_dir(0)).values()):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        job.processes[0].wait()
        job.until(lambda: job.reached(19), "the recovery under another controller")
        place = new_place(tmp_path)
        assert place is not None, job.story()

        address = place.address()
        assert address is not None
        left = keepstep("status", "--run", str(job.run_dir(0)))
        assert f"the job goes on there:\n  keepstep status --join {address.url}" in left
        with LedgerReader(place.ledger) as ledger:
            (closed,) = [entry.value() for entry in ledger.entries() if entry.kind == "incident_closed"]
        assert closed["total_s"] > 2, "training stood while no controller was there"

        # Its process alone is killed: that node starts it again, on its own ledger.
        psutil.Process(address.pid).kill()
        job.until(lambda: console(place).count("it goes on from entry") == 2, "the same controller again")
        for node in (1, 2):
            job.until(lambda: job.said(node).count("the controller is back") == 2, f"node {node}")  # noqa: B023

        # A launcher that is started anew looks where the controller was, and finds it where it is.
        for node in (1, 2):
            job.processes[node].kill()
            job.processes[node].wait()
            job.start(node)
            job.until(lambda: f"the agent of node{node} is connected again" in console(place), f"node {node}")  # noqa: B023

        # Its machine comes back, and somebody types the old command.
        job.start(0)
        assert job.processes[0].wait(60) == 2, job.story()
        refusal = job.said(0).splitlines()[-1]
        assert "another node has taken its place" in refusal and "keepstep agent --join http" in refusal

        shown = keepstep("status", "--run", str(place.path))
        assert "running" in shown and "goes on in its place" not in shown, "two machines are left"
        permit(tmp_path, 1000)
        codes = {node: job.processes[node].wait(90) for node in (1, 2)}
        assert codes == {1: 0, 2: 0}, job.story()
        compared = compare(undisturbed.reports, job.reports())
        assert compared.identical, f"{compared.difference}\n{job.story()}"
        assert_nothing_lost(place, job.story())
    finally:
        job.end()


def test_node_0_that_stood_still_comes_back_and_leaves(tmp_path: Path) -> None:
    """Its agent went over to the new controller, as a spare that ended with the old one's process."""
    permit(tmp_path, 6)
    job = Launchers(tmp_path, "abc", spares=1, options=SOON)
    try:
        for node in range(3):
            job.start(node)
        job.until(lambda: "node1 or node2 goes on with the job" in job.said(0), "two deputies")
        permit(tmp_path, 10)
        job.until(lambda: job.reached(9), "step 9")
        still = [psutil.Process(job.processes[0].pid), *workers_of(job.run_dir(0)).values()]
        for process in still:
            process.suspend()
        permit(tmp_path, 20)
        job.until(lambda: job.reached(19), "the recovery under another controller")
        for process in still:
            process.resume()
        assert job.processes[0].wait(30) == 75, job.story()
        assert not workers_of(job.run_dir(0))
        place = new_place(tmp_path)
        assert place is not None and "node0 is connected" not in console(place)
        with LedgerReader(place.ledger) as ledger:
            (closed,) = [entry.value() for entry in ledger.entries() if entry.kind == "incident_closed"]
        assert closed["total_s"] > 2, "training stood for so long"
        assert re.search("at step (9|10) ", closed["reason"]), "as the living have it, and not the ledger"
    finally:
        job.end()


def kill_a_rank(job: Cluster, host: str) -> None:
    """One that is played on another node than the controller."""
    (victim, *_) = [node for name, node in job.nodes.items() if name != host and not node.spare]
    (worker,) = victim.workers().values()
    worker.kill()


def test_a_controller_is_lost_and_then_the_node_that_took_its_place(references: Path, tmp_path: Path) -> None:
    undisturbed = reference(references, DDP, 2)
    arguments = (*DDP, *HOT, "--step-s", "0.02")
    layout = {"ranks_per_node": 1, "spare_nodes": 2, "spares": 2}
    with cluster(tmp_path, arguments, **layout, permitted=6, options=SOON) as job:
        job.wait_for_spares(["hot", "hot"])
        job.wait_until(lambda: "goes on with the job" in job.controller.said, 30, "deputies")
        job.signal_controller(signal.SIGKILL)
        job.wait_until(lambda: new_place(tmp_path), 60, "another controller")
        permit(tmp_path, 20)
        job.wait_for_step(10)

        place = new_place(tmp_path)
        assert place is not None
        host = job.nodes[place.path.parent.parent.name]
        kill_a_rank(job, host.name)
        permit(tmp_path, 40)
        job.wait_for_step(30)

        # Now that node with all that is on it: the second controller, and perhaps a rank.
        (second,) = [psutil.Process(address.pid) for address in [place.address()] if address is not None]
        host.kill([second, *host.processes()])
        permit(tmp_path, 1000)
        job.wait_until(lambda: new_place(tmp_path, 3), 30, "a third controller")
        third = new_place(tmp_path, 3)
        assert third is not None
        others = [node for node in job.nodes.values() if node is not host]
        job.wait_until(lambda: all(node.agent.exit_code is not None for node in others), 90, "the job's end")
        story = "\n".join(path.read_text() for path in tmp_path.rglob("controller-*/console.txt"))
        assert [node.agent.exit_code for node in others] == [0, 0, 0], f"{story}\n{job.last_output()}"
        compared = compare(undisturbed.reports, job.reports())
        assert compared.identical, f"{compared.difference}\n{story}"
        assert_nothing_lost(third, story)
