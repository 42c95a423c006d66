"""A run directory is understood from another machine."""

import json
import os
import socket

import pytest

from keepstep.client.job import find_run, status_of
from keepstep.errors import UsageError
from keepstep.ledger import rundir
from keepstep.ledger.rundir import RunDirectory, newest_run
from keepstep.ledger.store import Ledger


def started(folder, url="http://127.0.0.1:0", **changes):
    run = RunDirectory(folder)
    run.make()
    with Ledger(run.ledger) as ledger:
        ledger.append("job", {"job": "demo", "world_size": 2})
    run.publish_address(url, "demo", "token")
    run.address_file.write_text(json.dumps(json.loads(run.address_file.read_text()) | changes))
    return run


def test_job_is_found_although_its_absence_was_cached(file_server):
    folder = file_server.mount("login", cache_s=60).path / "runs/demo"
    with pytest.raises(UsageError):
        find_run(str(folder), None)
    run = started(file_server.root / "runs/demo")
    run.withdraw_address()
    seen = find_run(str(folder), None)
    assert seen.address() is None
    started(run.path)
    assert seen.address().job == "demo"


def test_remote_pid_is_not_looked_up_where_boot_ids_are_hidden(tmp_path, monkeypatch):
    monkeypatch.setattr(rundir, "pid_scope", lambda: "")
    assert started(tmp_path, host="gpu-7", pid=2**22 + 7).address().host == "gpu-7"


def test_token_is_not_sent_to_the_loopback_port_of_the_wrong_machine(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        status = status_of(started(tmp_path, url, host="gpu-7", machine="another/1"))
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
    assert status["state"] == "unreachable"
    assert "to other machines (it was started on gpu-7)" in status["silence"]


def test_running_job_does_not_become_the_newest_by_writing(tmp_path):
    older = started(tmp_path / "older")
    newer = started(tmp_path / "newer")
    os.utime(older.address_file, (1, 1))
    os.utime(newer.path, (2, 2))
    assert newest_run(tmp_path).path == newer.path
