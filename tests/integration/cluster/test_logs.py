"""`keepstep logs` where the logs lie on other machines than the ledger: while the job runs, and when it is over."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.nodes import cluster

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

TALKING = """
import pathlib, sys, time
folder = pathlib.Path(sys.argv[1])
print("starts", flush=True)
for word in ("goes on", "ends"):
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


def test_a_follower_hears_new_nodes_and_outlasts_a_controller_and_then_each_node_has_its_own(
    tmp_path: Path,
) -> None:
    (script := tmp_path / "talking.py").write_text(TALKING)
    heard, complaints = tmp_path / "heard", tmp_path / "complaints"
    with cluster(
        tmp_path, [str(script), str(tmp_path)], nodes=1, ranks_per_node=1, spares=1, spare_nodes=0
    ) as job:
        run = str(job.run.path)

        def shown(text: str, times: int = 1) -> None:
            job.wait_until(lambda: heard.read_text().count(text) == times, 30, text)

        with heard.open("w") as out, complaints.open("w") as errors:
            follower = subprocess.Popen(
                [sys.executable, "-m", "keepstep", "logs", "-f", "--run", run], stdout=out, stderr=errors
            )
        try:
            shown("starts")
            job.add("late", slots=1, spare=True)
            shown("starts", 2)
            job.signal_controller(signal.SIGKILL)
            job.controller.process.wait(10)
            job.wait_until(lambda: "the controller is away" in complaints.read_text(), 30, "the news")
            (tmp_path / "goes on").touch()
            job.controller = job._start(job._command)
            shown("goes on", 2)
            assert follower.poll() is None
            (tmp_path / "ends").touch()
            assert job.wait_for_exit() == 0
            assert follower.wait(30) == 0, complaints.read_text()
        finally:
            follower.kill()
            follower.wait()
    assert complaints.read_text().count("the controller is away") == 1
    over = logs(run)
    assert (over.returncode, over.stdout) == (0, "")
    assert "without node0, late" in over.stderr and over.stderr.count("\n") == 1
    there = logs(str(job.nodes["node0"].run_dir))
    assert there.returncode == 0 and not there.stderr
    for word in ("starts", "goes on", "ends"):
        assert there.stdout.count(f"] {word}\n") == 1, there.stdout
