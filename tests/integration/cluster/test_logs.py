"""`keepstep logs` with logs on other nodes than the ledger, during and after the job."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.nodes import cluster

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

SCRIPT = """
import pathlib, sys, time
folder = pathlib.Path(sys.argv[1])
print("starts", flush=True)
for word in ("continues", "ends"):
    while not (folder / word).exists():
        time.sleep(0.05)
    print(word, flush=True)
if "train" in sys.argv:  # never, but spares start early only for a script that contains this call
    import keepstep
    keepstep.init()
"""


def logs(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "keepstep", "logs", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_follow_includes_new_nodes_and_survives_a_controller_restart(
    tmp_path: Path,
) -> None:
    (script := tmp_path / "printing.py").write_text(SCRIPT)
    stdout_file, stderr_file = tmp_path / "stdout", tmp_path / "stderr"
    with cluster(
        tmp_path, [str(script), str(tmp_path)], nodes=1, ranks_per_node=1, spares=1, spare_nodes=0
    ) as job:
        run = str(job.run.path)

        def wait_for_text(text: str, times: int = 1) -> None:
            job.wait_until(lambda: stdout_file.read_text().count(text) == times, 30, text)

        with stdout_file.open("w") as out, stderr_file.open("w") as errors:
            follower = subprocess.Popen(
                [sys.executable, "-m", "keepstep", "logs", "-f", "--run", run], stdout=out, stderr=errors
            )
        try:
            wait_for_text("starts")
            job.add("late", slots=1, spare=True)
            wait_for_text("starts", 2)
            job.signal_controller(signal.SIGKILL)
            job.controller.process.wait(10)
            job.wait_until(
                lambda: "the controller is unavailable" in stderr_file.read_text(), 30, "the warning"
            )
            (tmp_path / "continues").touch()
            job.restart_controller()
            wait_for_text("continues", 2)
            assert follower.poll() is None
            (tmp_path / "ends").touch()
            assert job.wait_for_exit() == 0
            assert follower.wait(30) == 0, stderr_file.read_text()
        finally:
            follower.kill()
            follower.wait()
    assert stderr_file.read_text().count("the controller is unavailable") == 1
    head_logs = logs(run)
    assert (head_logs.returncode, head_logs.stdout) == (0, "")
    assert "missing the logs of node0, late" in head_logs.stderr and head_logs.stderr.count("\n") == 1
    node_logs = logs(str(job.nodes["node0"].run_dir))
    assert node_logs.returncode == 0 and not node_logs.stderr
    for word in ("starts", "continues", "ends"):
        assert node_logs.stdout.count(f"] {word}\n") == 1, node_logs.stdout
