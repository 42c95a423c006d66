"""Watch and steer real jobs from the dashboard. `benchmarks/dashboard.py` measures how fast it updates."""

from __future__ import annotations

import itertools
import json
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.browser.chromium import Chromium
from tests.browser.dashboard import Dashboard, dashboard_command, printed_url
from tests.integration.jobs import DDP, HOT, STEP_S, STEPS, assert_identical, reference
from tests.integration.nodes import assert_matches_baseline, cluster, permit
from tests.integration.paused_job import HELD, paused_job

pytestmark = [pytest.mark.usefixtures("prefork"), pytest.mark.timeout(400)]


def stepper(folder: Path) -> Callable[[], None]:
    """Return a function that permits one more step. The pauses grow, so that the steps last under any load."""
    steps = itertools.count(HELD + 1)

    def step() -> None:
        number = min(next(steps), STEPS - 1)
        permit(folder, number)
        time.sleep(STEP_S * 1.04 ** (number - HELD))

    return step


def test_kill_shows_an_incident_and_a_click_migrates(
    chromium: Chromium, references: Path, tmp_path: Path
) -> None:
    baseline, step = reference(references, DDP, 2), stepper(tmp_path)
    with paused_job(tmp_path, (*DDP, *HOT), ranks=2) as job:
        url = printed_url(lambda: job.output)
        page = Dashboard(chromium, url)
        job.ready("hot")
        page.wait_for("#protection .good")
        page.wait_for(".chip.spare", "hot spare")
        page.wait_for("#incidents", "None.")

        victim = next(one for one in job.status()["workers"] if one["rank"] == 1)
        os.kill(victim["pid"], signal.SIGKILL)
        page.wait_for("#incident-1.open", "SIGKILL")  # no step is permitted, so the recovery cannot end
        page.wait_for("#incident-1", "0 steps lost", then=step)
        page.wait_for("#incident-1 .phase", "transfer")
        page.wait("document.querySelectorAll('#charts a.mark').length === 3", then=step)
        assert page.text("#charts h2").split()[0] == "Loss" and "Goodput" in page.text("#charts h2")
        page.wait_for("#guarantee", "in 1 of 1 failure")

        job.ready("hot")
        rank_0 = "button.chip[data-rank='0']"
        page.click(rank_0)
        page.wait_for("dialog", "Migrate rank 0?")
        page.click("dialog [name=cancel]")
        page.click(rank_0)
        page.confirm((job.run_dir / "token.read").read_text())
        page.wait_for("#confirm-error", "Rejected")
        assert job.status()["moves"] == []
        page.fill("dialog [name=reason]", "a <b>loud</b> fan")
        page.confirm(token := (job.run_dir / "token").read_text().strip())
        page.wait_for("#toast", "Migrate rank 0: accepted")
        page.wait_for("#incident-2.planned", "a <b>loud</b> fan", then=step)
        stored = chromium.evaluate(
            "JSON.stringify([location, sessionStorage, localStorage, document.cookie])"
        )
        assert token not in stored + json.dumps(chromium.requested())

        job.resume()
        assert_identical(baseline, job.finish())
        assert page.exceptions() == []
        assert all(one.startswith(url.partition("#")[0]) for one in chromium.requested())

    with dashboard_command(tmp_path, str(job.run_dir)) as url:
        page = Dashboard(chromium, url)
        page.wait_for("header", "finished")
        page.wait_for("#charts a.mark")
        page.click("#charts a.mark")
        page.wait_for("article:target", "SIGKILL")
        page.wait_for("#guarantee", "in 1 of 1 failure")
        assert page.count(".chip") == 2 and page.count("#nodes button") == 0 and page.exceptions() == []


def test_page_reconnects_after_a_controller_restart_and_drains(
    chromium: Chromium, references: Path, tmp_path: Path
) -> None:
    baseline = reference(references, DDP, 2)
    with cluster(tmp_path, (*DDP, *HOT), ranks_per_node=1, spares=1, permitted=HELD) as job:
        page = Dashboard(chromium, printed_url(lambda: job.controller.output))
        job.wait_for_step(HELD - 1)
        page.wait_for(".chip.spare", "hot spare")
        page.wait_for("#protection .good")

        job.signal_controller(signal.SIGKILL)
        page.wait_for("#connection", "Connection lost")
        assert "unknown" in page.text("#protection") and page.count("#nodes button") == 0
        job.controller.process.wait()
        job.restart_controller()
        page.wait_for_none("#connection .banner")
        page.wait("document.querySelectorAll('.nodes .badge.good').length === 3")
        page.wait_for(".chip.spare", "hot spare")

        page.click("[aria-label='Drain node1']")
        page.confirm(job.token)
        page.wait_for("#incident-1.planned", "rank 1 migrates", then=stepper(tmp_path))
        assert job.node_of_rank(1).name == "spare0"
        page.click("[aria-label='Undrain node1']")
        page.confirm()  # the page has kept the token
        page.wait_for("[aria-label='Drain node1']")
        assert job.status()["draining"] == {}

        permit(tmp_path, STEPS + 1)
        assert_matches_baseline(job, baseline)
        assert page.exceptions() == []
