"""The dashboard's server on real jobs. tests/browser covers its page."""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest

from keepstep.launcher.dashboard import MAX_CRASHES
from tests.integration.jobs import DDP, HOT, STEPS, reference
from tests.integration.launched import LONG, TWO_AND_A_SPARE, FakeWorkerJob
from tests.integration.nodes import assert_matches_baseline, cluster, permit
from tests.support.cluster import Process
from tests.support.dashboard import Viewer

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

Launch = Callable[..., FakeWorkerJob]


def servers_of(pid: int) -> list[psutil.Process]:
    children = psutil.Process(pid).children()
    return [
        child for child in children if child.status() != "zombie" and "keepstep.dashboard" in child.cmdline()
    ]


def has_loss_of_all_ranks(figures: dict[str, Any]) -> bool:
    return bool(figures["charts"]) and figures["charts"][0]["title"] == "Loss" and not figures["notes"]


def test_dashboard_follows_a_job_through_a_migration_a_kill_and_a_restart(
    references: Path, tmp_path: Path
) -> None:
    baseline = reference(references, DDP, 2)
    no_failover = ("--takeover-timeout", "0")
    with cluster(tmp_path, (*DDP, *HOT), ranks_per_node=1, spares=1, permitted=8, options=no_failover) as job:
        viewer = Viewer.of(lambda: job.controller.output)
        assert job.token not in job.controller.output
        job.wait_for_spares(["hot"])
        state = viewer.until("state", lambda state: state["protection"]["level"] == "on")
        assert state["connection"] == "live" and len(state["status"]["nodes"]) == 3
        # The controller's directory has no reports: they come from the agents.
        viewer.until("figures", has_loss_of_all_ranks)
        assert set(viewer.until("health")["nodes"]) == {"node0", "node1", "spare0"}
        assert viewer.until("network")["enabled"] is False

        for token in ("", viewer.token, job.run.read_token_file.read_text()):
            assert viewer.act("moves", token, rank=1)[0] == 403
        assert Viewer(job.url.removeprefix("http://"), viewer.token).send("/api/status")[0].status == 401
        status, error = viewer.act("drains", job.token, node="nowhere")
        assert status == 409 and "nowhere" in error
        assert not job.status()["moves"]
        assert viewer.act("moves", job.token, rank=1, reason="fan") == (202, "")

        def migrated(state: dict[str, Any]) -> bool:
            permit(tmp_path, max(8, job.step_of(0) + 2))  # one more step, until the switch
            return (state["status"]["incident"] or {}).get("state") == "closed"

        viewer.until("state", migrated)
        (moved,) = viewer.until("incidents")["incidents"]
        assert [(one["by"], one["reason"]) for one in moved["evidence"]["moves"]] == [("dashboard", "fan")]

        job.signal_controller(signal.SIGKILL)
        job.wait_until(lambda: job.controller.exit_code and not viewer.is_listening(), 60, "the port")
        job.restart_controller()
        job.wait_until(lambda: job.controller.output.count("dashboard: ") == 2, 60, "the second URL")
        assert Viewer.of(lambda: job.controller.output) == viewer
        viewer.until("state", lambda state: state["protection"]["level"] == "on")

        next(iter(job.nodes["node0"].workers().values())).kill()
        permit(tmp_path, STEPS - 5)
        viewer.until("figures", lambda one: [card["open"] for card in one["incidents"]] == [False, False])
        viewer.until("figures", lambda one: has_loss_of_all_ranks(one) and one["incidents"][0]["step"])
        viewer.until("guarantee", lambda one: one["report"]["total"]["resolved"] == 1)
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline, incidents=2)
        assert not viewer.is_listening()

    reports = [word for node in job.nodes.values() for word in ("--reports", str(node.run_dir))]
    command = [sys.executable, "-m", "keepstep", "dashboard", str(job.run), "--no-browser", *reports]
    server = Process(command, tmp_path, "dashboard", os.environ)
    try:
        viewer = Viewer.of(lambda: server.output)
        state = viewer.until("state")
        assert (state["connection"], state["protection"]["headline"]) == ("ended", "Finished")
        assert has_loss_of_all_ranks(viewer.until("figures"))
        assert viewer.act("moves", job.token, rank=0)[0] == 503
    finally:
        server.end()
    assert server.exit_code == 0, server.output


def test_server_runs_only_for_a_viewer_and_its_crashes_do_not_touch_the_job(launch: Launch) -> None:
    job = launch(*TWO_AND_A_SPARE, *LONG)
    viewer = Viewer.of(lambda: job.output)
    job.until(job.training)
    assert not servers_of(job.process.pid)
    for _ in range(MAX_CRASHES):
        assert viewer.until("state")["connection"] == "live"
        (server,) = servers_of(job.process.pid)
        server.kill()
        server.wait(60)
    job.until(lambda: "warning: the dashboard is off" in job.output)
    assert not viewer.is_listening()
    assert job.training() and not job.ask("/api/incidents")[1]["incidents"]


def test_taken_port_is_a_warning(launch: Launch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        job = launch("--dashboard", str(port), LONG[0], "--steps", "2")
        assert job.end() == 0
    assert f"warning: no dashboard: port {port} on 127.0.0.1 is in use" in job.output


def test_dashboard_can_be_turned_off(launch: Launch) -> None:
    job = launch("--dashboard", "off", LONG[0], "--steps", "2")
    assert job.end() == 0
    assert "dashboard:" not in job.output
