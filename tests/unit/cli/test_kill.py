"""`keepstep kill` ends only the process that runs the given rank of the given job."""

import signal
import subprocess

import pytest

from keepstep.cli import main
from keepstep.cli.commands import kill as kill_command
from keepstep.client import job as client
from keepstep.wire.memory.shared_memory import WorkerSegment, segment_path


@pytest.fixture
def worker(tmp_path):
    """Worker 4 of job "j" on node "n", which has no communicators. It was prestarted."""
    WorkerSegment.create(str(segment_path(tmp_path, 4)), 4).close()
    variables = {"KEEPSTEP_JOB": "j", "KEEPSTEP_NODE": "n", "KEEPSTEP_PAGE": str(tmp_path / "prestarted")}
    with subprocess.Popen(
        ["/bin/cat"], env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        process.stdin.write(b"!")
        process.stdin.flush()
        process.stdout.read(1)  # its environment is readable from now on
        yield process


@pytest.fixture
def kill(worker, monkeypatch, capsys):
    def run(rank, *, job="j", node="n"):
        rows = [{"rank": 1, "worker": 4, "node": node, "pid": worker.pid}, {"rank": 2, "worker": 5}]
        monkeypatch.setattr(kill_command, "find_job", lambda *_: "run")
        monkeypatch.setattr(client, "controller_of", lambda found: None)
        monkeypatch.setattr(client, "status_of", lambda found: {"job": job, "workers": rows})
        return main.run(["kill", "--rank", str(rank)]), "".join(capsys.readouterr())

    return run


def test_rank_is_killed(kill, worker):
    assert kill(1) == (0, "killed worker 4, which ran rank 1\n")
    assert worker.wait(30) == -signal.SIGKILL


@pytest.mark.parametrize("owner", [{"job": "another"}, {"node": "another"}])
def test_process_with_the_pid_of_a_remote_worker_is_left_alone(kill, worker, owner):
    code, output = kill(1, **owner)
    assert code == 2 and "is not one of your processes on this machine" in output
    worker.stdin.close()
    assert worker.wait(30) == 0


@pytest.mark.parametrize("rank", [2, 3])
def test_rank_without_a_worker_is_an_error(kill, rank):
    code, output = kill(rank)
    assert code == 2 and f"no worker runs rank {rank}" in output
