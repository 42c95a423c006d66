"""`keepstep run` on every node, as torchrun is run: a node is lost, then the launcher that hosts the controller."""

from __future__ import annotations

import contextlib
from pathlib import Path

import psutil
import pytest

from keepstep.client.step_reports import compare, read_reports
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import DDP, reference
from tests.integration.launchers import Launchers
from tests.integration.nodes import permit

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

RACKS = ("a", "b", "b", "c")  # of the four nodes; the last two hold spares only


def test_a_node_dies_then_the_launcher_of_node_0_and_the_job_ends_as_if_nothing_had_been(
    references: Path, tmp_path: Path
) -> None:
    undisturbed = reference(references, DDP, 2)
    permit(tmp_path, 6)
    job = Launchers(tmp_path, RACKS, spares=2)
    try:
        for node in range(4):
            if node == 3:  # later than the other spare's node: it is chosen for its rack alone
                job.until(lambda: "takes part in job" in job.said(2), "node 2")
            job.start(node)
        job.until(lambda: job.hot_spares() == 2, "two hot spares")

        # A launcher alone, on a node without the controller: the next one takes its worker over, and it trains on.
        before = workers_of(job.run_dir(1))
        job.processes[1].kill()
        job.processes[1].wait()
        job.start(1)
        job.until(
            lambda: "the agent of node1 is connected again" in job.said(0), "the second launcher of node 1"
        )
        assert before and workers_of(job.run_dir(1)) == before, job.story()
        permit(tmp_path, 20)

        # Its agent first, as when the machine dies: it would still tell of a worker's death.
        for process in (job.processes[1], *workers_of(job.run_dir(1)).values()):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        job.until(lambda: job.reached(19), "the first recovery")
        assert 1 in read_reports(job.run_dir(3)).lines, (
            "the spare in the lost node's rack was the second choice"
        )

        # With the launcher of node 0 die the controller, its agent and rank 0.
        job.processes[0].kill()
        job.processes[0].wait()
        job.until(lambda: not workers_of(job.run_dir(0)), "the end of node 0's workers")
        permit(tmp_path, 1000)
        job.start(0)
        codes = {node: job.processes[node].wait(90) for node in (0, 2, 3)}
        assert codes == {0: 0, 2: 0, 3: 0}, job.story()
        assert [one["steps_lost"] for one in job.ledger("incident_closed")] == [0, 0], job.story()
        assert 0 in read_reports(job.run_dir(2)).lines, f"not the last spare plays rank 0:\n{job.story()}"
        compared = compare(undisturbed.reports, job.reports())
        assert compared.identical, f"{compared.difference}\n{job.story()}"
    finally:
        job.end()
