"""Multi-node jobs match their baseline when nodes are killed, stopped or drained."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from keepstep.client.step_reports import kill_to_next_new_step_s
from tests.integration.jobs import DDP, HOT, HSDP, TP, keepstep, reference, run_cli_while_training, with_steps
from tests.integration.nodes import Cluster, assert_matches_baseline, cluster, permit

PACE = (*HOT, "--step-s", "0.02")
MAX_RECOVERY_S = 10.0

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]


@pytest.mark.parametrize(
    ("arguments", "victim"),
    [((*DDP, *PACE), "node1"), ((*with_steps(HSDP, 48), *PACE), "node0")],
    ids=["ddp", "hsdp"],
)
def test_killed_node_is_replaced_bit_identically(
    references: Path, tmp_path: Path, arguments: tuple[str, ...], victim: str
) -> None:
    """node0 runs rank 0 and hosts the generation's store."""
    baseline = reference(references, arguments, 4)
    with cluster(tmp_path, arguments, spares=2, permitted=6) as job:
        job.wait_for_spares(["hot", "hot"])
        permit(tmp_path, 1000)
        job.wait_for_step(10)
        node = job.nodes[victim]
        killed_s = node.kill(node.processes())
        assert_matches_baseline(job, baseline)
        reports = job.reports()
        (incident,) = job.ledger("incident_closed")
    ranks = [victim["rank"] for victim in incident["victims"]]
    assert ranks == ([0, 1] if victim == "node0" else [2, 3])
    took = [kill_to_next_new_step_s(reports, rank, killed_s) for rank in ranks]
    print("node loss to the next new step:", took)
    # The survivors' failure reports detected the loss, not a timeout. For timings see benchmarks/recovery.py.
    assert "its agent disconnected and " in incident["reason"]
    assert all(one is not None and one < MAX_RECOVERY_S for one in took), took


def test_node_with_all_processes_stopped_is_replaced(references: Path, tmp_path: Path) -> None:
    baseline = reference(references, DDP, 4)
    with cluster(tmp_path, (*DDP, *PACE), spares=2, permitted=6) as job:
        job.wait_for_spares(["hot", "hot"])
        permit(tmp_path, 60)
        job.wait_for_step(10)
        job.nodes["node0"].stop()
        job.wait_until(lambda: job.ledger("incident_closed"), 55, "the recovery", poll_s=0.5)
        job.nodes["node0"].resume()
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline)
        assert "sent no heartbeat and no step completed" in job.ledger("incident_closed")[0]["reason"]


def test_observe_mode_reports_a_lost_node_without_recovering(tmp_path: Path) -> None:
    observing = ("--mode", "observe")
    with cluster(tmp_path, (*DDP, *PACE), ranks_per_node=1, spares=1, permitted=6, options=observing) as job:
        job.wait_for_spares(["hot"])
        permit(tmp_path, 1000)
        job.wait_for_step(10)
        lost = job.node_of_rank(1)
        lost.kill(lost.processes())
        assert job.wait_for_exit() != 0, "the job must fail, as it would without Keepstep"
        shown = keepstep("incidents", "show", "1", "--run", str(job.run.path))
        assert len(job.ledger("generation")) == 1
    assert f"node {lost.name} is lost" in shown or f"lost with node {lost.name}" in shown, shown
    assert "would start generation 1 and promote worker" in shown and "observed only" in shown, shown
    assert_survivor_diagnostics(job, "node1" if lost.name == "node0" else "node0", tmp_path)


def assert_survivor_diagnostics(job: Cluster, survivor: str, folder: Path) -> None:
    """Assert that the controller has the survivor's diagnostics after the job failed and the node is gone."""
    shutil.rmtree(job.nodes[survivor].folder)
    archive = folder / "bundle.tar.gz"
    shown_text = keepstep("incidents", "bundle", "1", "--run", str(job.run.path), "--out", str(archive))
    assert survivor in shown_text.partition("diagnostics from ")[2].splitlines()[0].split(", "), shown_text
    with tarfile.open(archive) as tar:
        files = {entry.name: tar.extractfile(entry) for entry in tar}
        tails = [
            file.read() for name, file in files.items() if name.endswith("stderr.tail") and file is not None
        ]
    assert any(b"Traceback" in tail for tail in tails), list(files)
    shown_text = keepstep("logs", "--run", str(job.run.path))
    assert "Traceback" in shown_text and f"only the last lines of {survivor}" in shown_text, shown_text


def test_replace_unit_node_moves_all_ranks_of_a_node_together(references: Path, tmp_path: Path) -> None:
    """Each node holds both halves of every layer.

    First one rank dies and the other migrates with it. Their new node is then drained, and the next one gets
    SIGTERM.
    """
    baseline = reference(references, TP, 4)
    with cluster(tmp_path, (*TP, *PACE), spares=2, permitted=6, options=("--replace-unit", "node")) as job:
        job.wait_for_spares(["hot", "hot"])
        job.wait_for_step(5)  # a death before step 2 is published restarts all ranks
        job.nodes["node1"].workers()[2].kill()
        permit(tmp_path, 20)  # only after the kill, or a busy machine could finish these steps first
        job.wait_for_step(19)
        assert {job.node_of_rank(rank).name for rank in (2, 3)} == {"spare0"}
        job.wait_for_spares(["hot", "hot"])  # new spares on the freed slots

        drain = ("drain", "spare0", "--reason", "a fan")
        code, output = run_cli_while_training(job.run.path, tmp_path / "permit", 20, *drain)
        assert code == 0, output
        assert {job.node_of_rank(rank).name for rank in (2, 3)} == {"node1"}
        code, output = run_cli_while_training(job.run.path, tmp_path / "permit", 60, "undrain", "spare0")
        assert (code, output) == (0, "spare0 is back in service\n")
        job.wait_for_spares(["hot", "hot"])

        permit(tmp_path, 1000)
        agent = job.nodes["node1"].agent
        assert agent is not None
        agent.process.send_signal(signal.SIGTERM)
        job.wait_until(lambda: agent.exit_code is not None, 60.0, "the agent to leave")
        assert agent.exit_code == 0, agent.output
        assert "has left the job after SIGTERM, and its ranks were migrated" in agent.output
        assert_matches_baseline(job, baseline, incidents=3)
        died, *moves = job.ledger("incident_closed")
        ranks = [body["ranks"] for body in job.ledger("generation")]
    assert (died["cause"], died["resolution"]) == ("death", "rebuilt")
    assert "(a fan)" in moves[0]["reason"]
    for moved in moves:
        assert (moved["cause"], moved["resolution"]) == ("migration", "moved")
        assert moved["steps_recomputed"] == 0
    assert ranks[0] == [0, 1, 2, 3] and ranks[1][:2] == ranks[-1][:2] == [0, 1]
    assert set(ranks[1][2:]) == {4, 5} and set(ranks[-1][2:]) == {8, 9}


def test_no_false_alarm_from_cpu_load_slow_checkpoint_or_stopped_controller(
    references: Path, tmp_path: Path
) -> None:
    baseline = reference(references, DDP, 4)
    with cluster(tmp_path, (*DDP, *PACE, "--save-s", "30"), spares=2, permitted=6) as job:
        job.wait_for_spares(["hot", "hot"])
        started = workers_started(job)
        assert_doctor_passes(job)

        job.signal_controller(signal.SIGSTOP)
        permit(tmp_path, 20)
        job.wait_for_step(19)
        time.sleep(5.0)  # the duration of the stall is under test
        job.signal_controller(signal.SIGCONT)

        with saturated_cores():
            permit(tmp_path, 75)
            job.wait_for_step(74)

        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline, incidents=0)
        # A spare that is declared lost is replaced without an incident, so count the workers too.
        assert workers_started(job) == started and len(started) == 6
        for alarm in ("is lost", "was lost", "is considered failed"):
            assert alarm not in job.controller.output
        steps = job.reports().lines[0]
    saved_s = next(b.time_s - a.time_s for a, b in pairwise(steps) if b.step == 80)
    assert saved_s > 30.0


def workers_started(job: Cluster) -> list[int]:
    """Return the numbers of all workers ever started, including spares."""
    return [note["worker"] for note in job.ledger("note") if note["about"] == "worker"]


@contextlib.contextmanager
def saturated_cores() -> Iterator[None]:
    """Run two busy processes per core."""
    busy = [
        subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"])
        for _ in range(2 * (os.cpu_count() or 1))
    ]
    try:
        yield
    finally:
        for process in busy:
            process.kill()
            process.wait()


def assert_doctor_passes(job: Cluster) -> None:
    """Assert that `keepstep doctor --join` passes the controller, clock and network checks."""
    command = ["doctor", "--join", job.url, "--token-file", str(job.token_file), "--json"]
    shown_text = subprocess.run(
        [sys.executable, "-m", "keepstep", *command],
        cwd=job.folder,
        capture_output=True,
        text=True,
        timeout=60,
    )
    found = {check["name"]: check for check in json.loads(shown_text.stdout)["checks"]}
    assert f"runs job {job.job}" in found[f"controller {job.url.removeprefix('http://')}"]["found"]
    assert found["clock"]["outcome"] == found["clocks of nodes"]["outcome"] == "ok", shown_text.stdout
    assert found["clocks of nodes"]["found"].startswith("3 nodes")
    assert found["network"]["outcome"] == "ok" and "3 of 3 links" in found["network"]["found"], (
        shown_text.stdout
    )


def test_controller_waits_for_the_last_replica_when_all_ranks_are_stopped(
    references: Path, tmp_path: Path
) -> None:
    baseline = reference(references, DDP, 2)
    options = ("--redundancy", "off")  # a mirror would be another copy
    with cluster(tmp_path, (*DDP, *PACE), nodes=1, spares=1, permitted=6, options=options) as job:
        job.wait_for_spares(["hot"])
        job.wait_until(
            lambda: any(note["about"] == "state" for note in job.ledger("note")), 30, "the replica table"
        )
        permit(tmp_path, 1000)
        job.wait_for_step(10)
        workers = job.nodes["node0"].workers()
        for worker in (0, 1):
            workers[worker].suspend()
        job.wait_until(lambda: "(and 1 more)" in str(job.status()["waiting_for"]), 30, "both reports")
        time.sleep(8)  # twice the time after which one of them alone would be replaced
        assert not job.ledger("incident")
        output = re.search(
            r"rank \d: worker (\d).*which is stopped.*kill -CONT (\d+) on node0", job.controller.output
        )
        assert output is not None, job.controller.output
        assert workers[int(output.group(1))].pid == int(output.group(2))
        os.kill(int(output.group(2)), signal.SIGCONT)
        assert_matches_baseline(job, baseline)
