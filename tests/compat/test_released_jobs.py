"""Real jobs run with the scripts, the settings and the run directories of earlier releases."""

from __future__ import annotations

import json
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compat import interface
from tests.compat.interface import cli
from tests.compat.released import assert_nothing_removed
from tests.support.step_reports import read_reports
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("in_a_copy")]


def test_controller_resumes_a_released_run_directory() -> None:
    Path("token").touch(0o600)
    Path("token").write_text(secrets.token_urlsafe(32))
    saved = Path("interrupted/job.json")
    saved.write_text(
        json.dumps({**json.loads(saved.read_text()), "port": 0})
    )  # the recorded port may be in use
    line = "-m keepstep controller --bind 127.0.0.1:0 --run interrupted --token-file token train.py"
    with subprocess.Popen([sys.executable, *line.split()]) as controller:
        try:
            wait_until(
                Path("interrupted/controller.json").exists,
                interface.TIMEOUT_S,
                ended=lambda: controller.poll() is not None,
            )
            assert json.loads(cli("status interrupted --json"))["job"] == "example"
        finally:
            controller.kill()


@pytest.mark.usefixtures("prefork")
def test_released_script_and_settings_run_with_the_same_outputs() -> None:
    released = read_reports(Path("run").rename("released"))
    # Several releases' jobs may run at once, and jobs on one machine need different names.
    assert_nothing_removed("live", interface.live(f"example-{secrets.token_hex(4)}"))
    # Injected faults do not count, and the report has keys for the causes and outcomes of those that do.
    interface.cli("guarantee correct run 1 --not-resolved --by test --because counted")
    assert_nothing_removed("finished", interface.json_keys("finished", interface.FINISHED_COMMANDS))
    current = read_reports(Path("run"))
    for rank in (0, 1):
        for step in range(14):  # approximate, because kernels differ between processors
            assert current.counted(rank)[step].values == pytest.approx(
                released.counted(rank)[step].values, rel=1e-4
            )
