"""An FSDP2 job on two nodes and a spare node, whose links are too slow for its mirrors.

The stub's NCCL does not use these links, as on a cluster whose GPUs have a network of their own.
"""

import json
import shutil
from pathlib import Path

import pytest

from keepstep.ledger.incidents import read_incidents
from tests.chaos.campaign.run import LIMIT_S, POLL_S, read_steps, write_atomically
from tests.cuda.campaign.plan import RANKS, RANKS_PER_NODE
from tests.cuda.campaign.run import NOTICE_STEPS, SCRIPTS, compare_with_torchrun
from tests.integration.jobs import keepstep
from tests.integration.nodes import NETWORK, network
from tests.support.cluster import Cluster
from tests.support.network import CONTROLLER
from tests.support.waiting import wait_until

SCRIPT = (str(SCRIPTS / "own_loop.py"), "parallel=fsdp")
# Each node sends 6 MB per step to the mirrors, which takes about two steps.
MODEL = {"TEST_WIDTH": "1024"}
LINK_MBIT_S = 20


class Operator:
    """Injects faults, and exchanges each node that its ranks have left for a new spare node."""

    def __init__(self, job, hosts):
        self.job = job
        self.hosts = hosts

    def add_node(self, *, spare):
        name = f"n{len(self.job.nodes)}"
        address = self.hosts.add(name)
        self.hosts.limit(name, LINK_MBIT_S)
        self.job.add(name, slots=RANKS_PER_NODE, spare=spare, address=address, prefix=self.hosts.inside(name))

    def command(self, *words):
        return self.hosts.call(CONTROLLER, keepstep, *words, "--run", str(self.job.run.path))

    def step(self):
        return max(read_steps(self.job.folder, RANKS))

    def incidents(self):
        return read_incidents(self.job.run.path)

    def until(self, reached, what):
        job = self.job
        wait_until(
            reached,
            LIMIT_S,
            what,
            poll_s=POLL_S,
            ended=lambda: job.controller.exit_code is not None,
            details=job.last_output,
        )

    def await_local_mirrors(self):
        def are_local():
            status = self.job.status()
            return status["state"] == "running" and len(status["mirrors"]["local_ranks"]) == RANKS

        self.until(are_local, "mirrors on their ranks' nodes")

    def await_spares(self):
        self.until(
            lambda: sum(state != "starting" for state in self.job.spares()) >= RANKS_PER_NODE, "the spares"
        )

    def exchange(self, node):
        self.until(
            lambda: all(
                row["rank"] is None or row["node"] != node.name for row in self.job.status()["workers"]
            ),
            f"the ranks to leave {node.name}",
        )
        self.await_local_mirrors()
        node.end()
        self.add_node(spare=True)
        self.await_spares()

    def break_gpu(self, rank):
        [row] = [row for row in self.job.status()["workers"] if row["rank"] == rank]
        node = self.job.nodes[row["node"]]
        order = self.job.folder / f"fault-{node.workers()[row['worker']].pid}"
        write_atomically(order, f"broken_gpu {self.step() + NOTICE_STEPS} backward")
        return node

    def power_off(self, node):
        node.kill()
        node.agent.process.wait()
        shutil.rmtree(Path("/dev/shm", f"keepstep-{self.job.job}", node.name), ignore_errors=True)


@pytest.mark.root
@pytest.mark.timeout(1500)
def test_only_a_lost_host_costs_steps_once_the_mirrors_have_moved(stub, tmp_path):
    with (
        network() as hosts,
        Cluster(
            tmp_path,
            SCRIPT,
            ranks_per_node=RANKS_PER_NODE,
            spares=RANKS_PER_NODE,
            options=("--checkpoint-dir", str(tmp_path / "saved")),
            environment={"TEST_CAMPAIGN": str(tmp_path), **MODEL, **NETWORK},
            **hosts.controller(),
        ) as job,
    ):
        operator = Operator(job, hosts)
        for spare in (False, False, True):
            operator.add_node(spare=spare)
        operator.await_local_mirrors()
        assert operator.step() <= 40
        assert "no mirror covers" not in job.controller.output
        operator.await_spares()

        broken = operator.break_gpu(rank=1)
        operator.until(operator.incidents, "the recovery from the GPU error")
        operator.exchange(broken)

        drained = job.node_of_rank(2)
        operator.command("drain", drained.name, "--wait", "0")
        operator.exchange(drained)
        survived = operator.incidents()
        assert all(
            "inexact_reason" not in incident and not incident["steps_lost"] for incident in survived
        ), survived

        saved_step = job.status()["checkpoints"]["newest"]["step"]
        failed_step = operator.step()
        operator.power_off(job.node_of_rank(0))
        operator.until(lambda: operator.incidents()[len(survived) :], "the rollback")
        last_step = failed_step + 2 * NOTICE_STEPS
        write_atomically(tmp_path / "last-step", str(last_step))
        assert job.wait_for_exit(LIMIT_S) == 0, job.last_output()

    [rollback] = operator.incidents()[len(survived) :]
    assert 0 < rollback["steps_lost"] == pytest.approx(failed_step - saved_step, abs=1), rollback
    report = json.loads(keepstep("guarantee", "report", "--json", str(job.run.path)))
    assert (report["total"]["supported_failures"], report["total"]["resolved_supported"]) == (2, 1)
    compare_with_torchrun(
        tmp_path, SCRIPT, {"TEST_CAMPAIGN": str(tmp_path / "baseline"), **MODEL}, RANKS, last_step
    )
