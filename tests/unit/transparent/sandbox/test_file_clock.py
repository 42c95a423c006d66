"""The first commit point divides the setup's files from the job's output, whichever clock stamps them."""

import os

import pytest

from keepstep.transparent import notices
from keepstep.transparent.sandbox import file_clock
from keepstep.transparent.sandbox.hiding import Hiding
from keepstep.transparent.sandbox.history import History


@pytest.fixture
def start_in(tmp_path, monkeypatch):
    def start(folder):
        (folder / "logs").mkdir()
        monkeypatch.chdir(folder)
        monkeypatch.setenv("KEEPSTEP_RUN_DIR", str(folder))

    file_clock.server_clock.cache_clear()
    yield start
    os.chdir(tmp_path)  # before a file server stops
    file_clock.server_clock.cache_clear()


def hidden_files(folder):
    (folder / "prepared").touch()
    history = History(file_clock.start_time_ns(), file_clock.dividing_time_ns())
    (folder / "output").touch()
    hiding = Hiding(history, lambda path: False, scratch=str(folder))
    return [
        name for name in ("prepared", "output") if hiding.hides(str(folder / name), os.stat(folder / name))
    ]


@pytest.mark.slow
def test_output_of_the_first_commits_second_is_hidden(file_server, start_in):
    folder = file_server.mount("node", whole_seconds=True).path
    start_in(folder)
    assert hidden_files(folder) == ["output"]


@pytest.mark.parametrize("offset_s", [-3600, -0.2, 0.2, 3600])
def test_output_is_told_from_the_setups_files_by_the_servers_clock(tmp_path, start_in, monkeypatch, offset_s):
    for name in ("_now_ns", "process_start_ns"):
        read = getattr(file_clock, name)
        monkeypatch.setattr(file_clock, name, lambda read=read: read() - int(offset_s * 1e9))
    added = []
    monkeypatch.setattr(notices, "add", added.append)
    start_in(tmp_path)
    assert hidden_files(tmp_path) == ["output"]
    assert len(added) == (abs(offset_s) > 2)
    assert not os.listdir("logs")


@pytest.mark.parametrize("has_logs", [True, False])
def test_local_disk_needs_no_wait(tmp_path, start_in, monkeypatch, has_logs):
    start_in(tmp_path)
    if not has_logs:
        os.rmdir("logs")
    waits = []
    monkeypatch.setattr(file_clock.time, "sleep", waits.append)
    file_clock.dividing_time_ns()
    assert not waits
