"""Removal of stale directories and detection of OOM kills."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.watchdog.oom import OomWatch
from keepstep.agent.workers import cleanup
from keepstep.trainer.data.loader_workers import keep_belongings


@pytest.fixture
def places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the shared-memory and socket directories to a temporary one."""
    monkeypatch.setattr(cleanup, "SHARED_MEMORY", tmp_path)
    monkeypatch.setattr(cleanup, "SOCKETS", tmp_path)
    return tmp_path


def rewrite_owner(folder: Path, *, pid: int | None = None, namespace: str | None = None) -> None:
    old_pid, started, old_namespace = (folder / "owner").read_text().split()
    words = [str(pid or old_pid), started, namespace or old_namespace]
    (folder / "owner").write_text(" ".join(words))


def dead_pid() -> int:
    child = subprocess.Popen([sys.executable, "-c", ""])
    child.wait()
    return child.pid


def test_remove_stale_ignores_a_folder_that_vanishes_during_the_scan(
    places: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stale = cleanup.make_page_dir("stale", "node0")
    rewrite_owner(stale, pid=dead_pid())
    other = places / "keepstep-other"
    other.mkdir()
    scandir = os.scandir

    def remove_then_scan(path: Any) -> Any:
        if str(path).rstrip("/") == str(other):
            other.rmdir()
        return scandir(path)

    monkeypatch.setattr(os, "scandir", remove_then_scan)
    assert cleanup.remove_stale() == [stale]
    assert not other.exists()


def test_loader_semaphores_are_removed_with_their_nodes_segments(places: Path) -> None:
    """Python names a semaphore with the prefix from `keep_belongings` and eight random characters."""
    pages = cleanup.make_page_dir("job-1", "node0")
    settings = multiprocessing.current_process()._config  # type: ignore[attr-defined]
    before = dict(settings)
    try:
        keep_belongings("/tmp", str(pages / "worker-0"))
        lock = multiprocessing.get_context("spawn").Lock()
        name = lock._semlock.name  # type: ignore[attr-defined]
    finally:
        settings.clear()
        settings.update(before)
    own, others = places / f"sem.{name.removeprefix('/')}", places / "sem.keepstep-job-1-node0-2-abcdefgh"
    own.touch()
    others.touch()
    cleanup.remove(pages)
    assert not own.exists() and others.exists()


def test_directories_are_removed_only_after_their_owner_exits(places: Path) -> None:
    pages, socket = cleanup.make_page_dir("job-1", "node0"), cleanup.make_socket_dir()
    assert pages.stat().st_mode & 0o777 == socket.stat().st_mode & 0o777 == 0o700
    assert cleanup.remove_stale() == []
    rewrite_owner(pages, pid=dead_pid())
    rewrite_owner(socket, pid=dead_pid())
    assert cleanup.remove_stale() == [pages, socket]
    assert list(places.iterdir()) == []


def test_directory_owned_from_another_pid_namespace_is_kept(places: Path) -> None:
    pages = cleanup.make_page_dir("job-1", "node0")
    rewrite_owner(pages, pid=dead_pid(), namespace="pid:[1]")
    assert cleanup.remove_stale() == []


def test_directory_with_an_empty_owner_file_is_kept(places: Path) -> None:
    pages = cleanup.make_page_dir("job-1", "node0")
    (pages / "owner").write_text("")
    assert cleanup.remove_stale() == []


def test_reused_pid_is_not_mistaken_for_the_owner(places: Path) -> None:
    pages = cleanup.make_page_dir("job-1", "node0")
    pid, started, namespace = (pages / "owner").read_text().split()
    (pages / "owner").write_text(f"{pid} {int(started) - 500} {namespace}")  # same PID, different start time
    assert cleanup.remove_stale() == [pages]


@pytest.mark.parametrize("job", ["", "a/b", "../x", ".hidden", "x" * 65])
def test_invalid_job_name_is_rejected(places: Path, job: str) -> None:
    with pytest.raises(ValueError, match="job name"):
        cleanup.make_page_dir(job, "node0")


def test_two_nodes_on_one_machine_keep_separate_directories(places: Path) -> None:
    first, second = (cleanup.make_page_dir("job-1", name) for name in ("a", "b"))
    with pytest.raises(ValueError, match="already has an agent for a on this machine"):
        cleanup.make_page_dir("job-1", "a")
    cleanup.remove(first)
    assert second.exists()
    cleanup.remove(second)
    assert list(places.iterdir()) == []


def test_oom_kill_is_detected_from_the_cgroup_counter(tmp_path: Path) -> None:
    counter = tmp_path / "memory.events"
    counter.write_text("low 0\noom 3\noom_kill 2\n")
    watch = OomWatch([counter, tmp_path / "missing"])
    assert not watch.grew()
    counter.write_text("low 0\noom 4\noom_kill 3\n")
    assert watch.grew()
    assert not watch.grew()
