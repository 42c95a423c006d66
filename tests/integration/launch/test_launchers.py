"""One `keepstep run` per node, as with torchrun: a node is lost, then the launcher that hosts the controller."""

from __future__ import annotations

import contextlib
from pathlib import Path

import psutil
import pytest

from keepstep.client.step_reports import compare
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import DDP, reference
from tests.integration.launchers import Launchers
from tests.integration.nodes import permit
from tests.support.step_reports import read_reports

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

RACKS = ("a", "b", "b", "c")  # one per node; the last two nodes have only spares


def test_job_matches_baseline_after_losing_a_node_and_the_head_launcher(
    references: Path, tmp_path: Path
) -> None:
    baseline = reference(references, DDP, 2)
    permit(tmp_path, 6)
    job = Launchers(tmp_path, RACKS, spares=2)
    try:
        for node in range(4):
            if node == 3:  # joins after the other spare node, so only its rack can make it the first choice
                job.until(lambda: "joined job" in job.output(2), "node 2")
            job.start(node)
        job.until(lambda: job.hot_spares() == 2, "two hot spares")
        job.until(lambda: job.reached(5), "the end of the setup")

        # Restart only the launcher of a node without the controller. The new one adopts the running worker.
        before = workers_of(job.run_dir(1))
        job.processes[1].kill()
        job.processes[1].wait()
        job.start(1)
        job.until(
            lambda: "the agent of node1 has reconnected" in job.output(0), "the second launcher of node 1"
        )
        assert before and workers_of(job.run_dir(1)) == before, job.logs()
        permit(tmp_path, 15)

        # Kill the agent first, or it would report the worker's death, unlike in a real node loss.
        for process in (job.processes[1], *workers_of(job.run_dir(1)).values()):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        permit(tmp_path, 20)  # only now, so that the last steps are the replacement's
        job.until(lambda: job.reached(19), "the first recovery")
        assert 1 in read_reports(job.run_dir(3)).lines, (
            "a spare outside the lost node's rack must be preferred"
        )

        # Killing node 0's launcher also kills the controller, its agent and rank 0.
        job.processes[0].kill()
        job.processes[0].wait()
        job.until(lambda: not workers_of(job.run_dir(0)), "the end of node 0's workers")
        permit(tmp_path, 1000)
        job.start(0)
        codes = {node: job.processes[node].wait(90) for node in (0, 2, 3)}
        assert codes == {0: 0, 2: 0, 3: 0}, job.logs()
        assert [one["steps_lost"] for one in job.ledger("incident_closed")] == [0, 0], job.logs()
        assert 0 in read_reports(job.run_dir(2)).lines, f"the remaining spare must run rank 0:\n{job.logs()}"
        compared = compare(baseline.reports, job.reports())
        assert compared.identical, f"{compared.difference}\n{job.logs()}"
    finally:
        job.end()
