"""Training continues while an agent or the controller is down, and failures are recovered afterwards."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from keepstep.client.job import RequestFailed, status_of
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from tests.integration.cluster.test_backfill import fill_command
from tests.integration.jobs import DDP, HOT, reference
from tests.integration.nodes import Cluster, assert_matches_baseline, cluster, permit
from tests.support.cluster import Process
from tests.support.waiting import wait_until

ARGUMENTS = (*DDP, *HOT, "--step-s", "0.02")

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


def state_of(job: Cluster, node: str) -> object:
    """Return the controller's view of the connection state of a node's agent."""
    return next(row["state"] for row in job.status()["nodes"] if row["node"] == node)


def stages(job: Cluster) -> list[str]:
    """Return the stage of each backfill job, or an empty list if the controller does not respond."""
    if job.run.address() is None:
        return []
    try:
        return [fill["stage"] for fill in job.status()["fill"]]
    except RequestFailed:
        return []


def advance_steps(job: Cluster) -> None:
    """Let every rank run a few steps, then pause again so that the job cannot finish before the test does."""
    reached = min(job.step_of(rank) for rank in range(job.ranks))
    permit(job.folder, reached + 6)
    job.wait_for_step(reached + 5)


def test_restarted_agent_adopts_the_running_workers(references: Path, tmp_path: Path) -> None:
    """The whole job runs over IPv6."""
    baseline = reference(references, ARGUMENTS, 3)
    with cluster(tmp_path, ARGUMENTS, nodes=1, ranks_per_node=3, spares=2, permitted=6, address="::1") as job:
        assert job.url.startswith("http://[::1]:")
        job.wait_for_spares(["hot", "hot"])
        node = job.nodes["node0"]
        workers = node.workers()
        assert node.agent is not None and set(workers) == {0, 1, 2}
        # The controller learns of steps once a second. Until then it would treat the death as a setup
        # failure.
        job.wait_until(
            lambda: any(note["about"] == "setup_over" for note in job.ledger("note")), 30, "the first steps"
        )

        # A rank dies while the agent is down. The next agent reports it.
        kill(node.agent.process)
        advance_steps(job)
        workers[1].kill()
        node.start()
        permit(tmp_path, 40)
        job.wait_until(lambda: len(job.ledger("incident_closed")) == 1, 60, "the recovery", poll_s=0.1)

        # An agent restart alone causes no incident, and the next death is recovered as usual.
        assert node.agent is not None
        kill(node.agent.process)
        advance_steps(job)
        node.start()
        job.wait_until(lambda: state_of(job, "node0") == "connected", 30, "the new agent", poll_s=0.1)
        advance_steps(job)
        live = node.workers()
        assert [live[number].pid for number in (0, 2)] == [workers[number].pid for number in (0, 2)]
        assert len(job.ledger("incident")) == 1, "the agent restart must not cause an incident"
        workers[2].kill()
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline, incidents=2)
        reasons = [incident["reason"] for incident in job.ledger("incident_closed")]
    assert "rank 1: worker 1 is gone while its agent was disconnected" in reasons[0]
    # An adopted worker is not the agent's child, so its signal is known only until it is reaped.
    assert re.search("rank 2: worker 2 (was killed by SIGKILL|is gone) at step", reasons[1])


def test_training_continues_while_the_controller_is_stopped_or_killed(
    references: Path, tmp_path: Path
) -> None:
    baseline = reference(references, ARGUMENTS, 3)
    with cluster(tmp_path, ARGUMENTS, nodes=1, ranks_per_node=3, spares=2, permitted=6) as job:
        job.wait_for_spares(["hot", "hot"])
        advance_steps(job)
        job.signal_controller(signal.SIGSTOP)
        advance_steps(job)
        time.sleep(5.0)  # the guaranteed duration, far longer than any heartbeat timeout
        job.signal_controller(signal.SIGCONT)
        advance_steps(job)
        assert job.status()["incidents"] == 0 and "heartbeat" not in job.controller.output
        assert state_of(job, "node0") == "connected"

        another = subprocess.run(
            job._command, env=job.environment, cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
        assert another.returncode == 2 and "is being written by another controller" in another.stderr

        # Kill the controller during an incident. The job is paused, so the recovery cannot have finished.
        job.nodes["node0"].workers()[1].kill()
        job.wait_until(lambda: len(job.ledger("generation")) == 2, 30, "the decision", poll_s=0.1)
        assert job.status()["state"] == "recovering"  # a reply implies that earlier decisions were sent
        fill_command(job.run.path, "add", "--", "sleep", "300")  # stays queued until the recovery ends
        job.wait_until(lambda: stages(job) == ["queued"], 30.0, "the queue")
        kill(job.controller.process)
        advance_steps(job)
        job.nodes["node0"].workers()[2].kill()
        permit(tmp_path, 60)
        # Rank 1 has recovered by now. Stop its agent, which could otherwise close the incident before the
        # second death is reported.
        later = job.nodes["spare0"].agent
        assert later is not None
        later.process.send_signal(signal.SIGSTOP)
        job.restart_controller()
        job.wait_until(lambda: "rank 2: worker 2 was killed" in job.controller.output, 30.0, "the death")
        later.process.send_signal(signal.SIGCONT)
        job.wait_until(lambda: stages(job) == ["running"], 60.0, "the backfill job to start", poll_s=0.1)
        live = {
            process.pid: worker for node in job.nodes.values() for worker, process in node.workers().items()
        }
        active = [row for row in job.status()["workers"] if row["rank"] is not None]
        assert [live.get(row["pid"]) for row in active] == [row["worker"] for row in active] == [0, 3, 4]
        fill_command(job.run.path, "remove", "1")
        job.wait_until(lambda: stages(job) == ["removed"], 30.0, "its removal")

        # A node with two of the three ranks dies while the controller is down, so no agent ever reports it.
        job.wait_for_spares(["hot", "hot"])
        seen = [note for note in job.ledger("note") if note.get("about") == "evidence"]
        lost = job.node_of_rank(1)
        assert lost is job.node_of_rank(2) is job.nodes["spare0"]
        kill(job.controller.process)
        advance_steps(job)
        lost.kill()
        job.restart_controller()
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline, incidents=2)
        incident, with_node = job.ledger("incident_closed")
        assert "was lost with node spare0" in with_node["reason"]
        assert [victim["rank"] for victim in with_node["victims"]] == [1, 2]
        assert with_node["resolution"] == "rebuilt" and with_node["bit_exact"]
        assert "rank 1: worker 1 was killed by SIGKILL" in incident["reason"]
        assert incident["resolution"] == "rebuilt" and incident["bit_exact"]
        assert [victim["rank"] for victim in incident["victims"]] == [1, 2], (
            "the next controller must recover both ranks"
        )
        assert "resuming from ledger entry" in job.controller.output
        assert [note["incident"] for note in seen] == [1] and seen[0]["stands"]

        with LedgerReader(job.run.ledger) as ledger:
            assert ledger.verify().flaw is None
        assert not job.run.token_file.exists()
        third = subprocess.run(
            job._command, env=job.environment, cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
    assert (
        third.returncode == 2
        and "a run that has ended (exit code 0): choose another --log-dir" in third.stderr
    )


def test_isolated_node_stops_ranks_that_are_blocked_in_a_collective(tmp_path: Path) -> None:
    """First drain the node with a custom signal and grace period, while its ranks have no target."""
    drain_options = ("--drain-signal", "USR1", "--drain-grace", "0.3")
    with cluster(
        tmp_path, ARGUMENTS, nodes=1, ranks_per_node=2, spare_nodes=0, agent_options=drain_options
    ) as job:
        node = job.nodes["node0"]
        job.wait_for_step(1)  # its agent now knows that it runs ranks
        assert node.agent is not None
        node.agent.process.send_signal(signal.SIGUSR1)
        assert node.agent.process.wait(30) == 128 + signal.SIGUSR1, node.agent.output
        assert "draining this node, which leaves the job within 0.3 s" in node.agent.output
        node.start("--isolation-timeout", "2")
        job.wait_until(
            lambda: (
                {steps[-1].worker for steps in job.reports().lines.values()} == {*node.workers()} != set()
            ),
            90,
            "steps of the new workers",
            poll_s=0.1,
        )
        _, one_of_two = node.workers().popitem()
        os.kill(one_of_two.pid, signal.SIGSTOP)
        kill(job.controller.process)
        assert node.agent is not None
        assert node.agent.process.wait(60) == 75, node.agent.output
        assert node.workers() == {} and "the controller was unreachable for 2 s" in node.agent.output
    assert list(Path("/dev/shm").glob(f"keepstep-{job.job}*")) == []


def test_printed_restart_command_includes_settings_from_the_environment(
    tmp_path: Path,
) -> None:
    """The command must work in another directory, in a shell without those variables."""
    plain = {name: text for name, text in os.environ.items() if not name.startswith(("KEEPSTEP_", "PET_"))}
    plain["PATH"] = f"{Path(sys.executable).parent}:{plain['PATH']}"
    given = {"KEEPSTEP_NNODES": "2", "KEEPSTEP_NPROC_PER_NODE": "4", "KEEPSTEP_LOG_DIR": "run"}
    secret = {"KEEPSTEP_JOB_TOKEN": "a-token-of-the-tests-only"}
    run = RunDirectory(tmp_path / "run")
    first = Process(["keepstep", "controller", "t.py"], tmp_path, "first", {**plain, **given, **secret})
    try:
        wait_for(lambda: run.restart_command() is not None, first)
    finally:
        kill(first.process)
    shown = str(status_of(run)["again"])
    assert secret["KEEPSTEP_JOB_TOKEN"] not in shown
    cd, _, command = shown.partition(" && ")
    second = Process(["sh", "-c", f"{cd} && exec env {command}"], tmp_path / "else", "second", plain)
    try:
        wait_for(lambda: "resuming from ledger entry" in second.output, second)
        assert "8 ranks" in second.output
    finally:
        kill(second.process)


def wait_for(condition: Callable[[], bool], process: Process) -> None:
    wait_until(condition, 60, ended=lambda: process.exit_code is not None, details=lambda: process.output)
