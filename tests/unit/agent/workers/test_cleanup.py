"""Removal of stale directories."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.workers import cleanup, procfs
from keepstep.worker.process.loader_processes import configure_multiprocessing


@pytest.fixture
def tmp_dirs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the shared-memory and socket directories to a temporary one."""
    monkeypatch.setattr(cleanup, "SHARED_MEMORY", tmp_path)
    monkeypatch.setattr(cleanup, "SOCKETS", tmp_path)
    return tmp_path


def test_socket_directory_is_elsewhere_if_tmp_is_unusable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup, "SOCKETS", Path("/proc"))
    monkeypatch.setenv("TMPDIR", "/dev/shm")
    folder = cleanup.make_socket_dir()
    cleanup.remove(folder)
    assert folder.parent == Path("/dev/shm")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_child_passes_descriptors_after_a_cleanup(tmp_path: Path, method: str) -> None:
    code = f"""if True:
        import multiprocessing.resource_sharer, os, shutil
        from keepstep.worker.process.loader_processes import configure_multiprocessing
        os.mkdir("sockets")
        configure_multiprocessing("sockets", "/dev/shm/keepstep-test/node/page")
        with multiprocessing.get_context("{method}").Pool(1) as pool:
            shared = pool.apply(multiprocessing.resource_sharer.DupFd, [1])
            shutil.rmtree("sockets")
            os.write(shared.detach(), b"passed")
    """
    assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path) == b"passed"


def rewrite_owner(folder: Path, *, pid: int | None = None, namespace: str | None = None) -> None:
    old_pid, started, old_namespace = (folder / "owner").read_text().split()
    words = [str(pid or old_pid), started, namespace or old_namespace]
    (folder / "owner").write_text(" ".join(words))


def dead_pid() -> int:
    child = subprocess.Popen([sys.executable, "-c", ""])
    child.wait()
    return child.pid


def test_remove_stale_ignores_a_folder_that_vanishes_during_the_scan(
    tmp_dirs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stale = cleanup.make_segment_dir("stale", "node0")
    rewrite_owner(stale, pid=dead_pid())
    other = tmp_dirs / "keepstep-other"
    other.mkdir()
    scandir = os.scandir

    def remove_then_scan(path: Any) -> Any:
        if str(path).rstrip("/") == str(other):
            other.rmdir()
        return scandir(path)

    monkeypatch.setattr(os, "scandir", remove_then_scan)
    assert cleanup.remove_stale() == [stale]
    assert not other.exists()


def test_loader_semaphores_are_removed_with_their_nodes_segments(tmp_dirs: Path) -> None:
    """Python names a semaphore with the prefix from `configure_multiprocessing` and eight random characters."""
    segments = cleanup.make_segment_dir("job-1", "node0")
    settings = multiprocessing.current_process()._config  # type: ignore[attr-defined]
    before = dict(settings)
    try:
        configure_multiprocessing("/tmp", str(segments / "worker-0"))
        lock = multiprocessing.get_context("spawn").Lock()
        name = lock._semlock.name  # type: ignore[attr-defined]
    finally:
        settings.clear()
        settings.update(before)
    own, others = tmp_dirs / f"sem.{name.removeprefix('/')}", tmp_dirs / "sem.keepstep-job-1-node0-2-abcdefgh"
    own.touch()
    others.touch()
    cleanup.remove(segments)
    assert not own.exists() and others.exists()


def test_only_semaphores_of_ended_processes_are_removed_during_the_job(tmp_dirs: Path) -> None:
    segments = cleanup.make_segment_dir("job", "node0")
    ended = tmp_dirs / f"sem.keepstep-job-node0+{dead_pid()}-abcd_123"
    living = tmp_dirs / f"sem.keepstep-job-node0+{os.getpid()}-abcd_123"
    other_node = tmp_dirs / f"sem.keepstep-job-node01+{dead_pid()}-abcd_123"
    for semaphore in (ended, living, other_node):
        semaphore.touch()
    cleanup.remove_semaphores(segments, only_of_dead=True)
    assert set(tmp_dirs.glob("sem.*")) == {living, other_node}


@pytest.mark.slow
def test_semaphore_from_the_first_line_of_a_script_has_the_workers_name() -> None:
    script = "import multiprocessing; lock = multiprocessing.get_context('spawn').Lock(); print(lock._semlock.name)"
    code = f"from keepstep.worker.process.script_runner import run; run(['python', '-u', '-c', {script!r}])"
    variables = {**os.environ, "KEEPSTEP_PAGE": "/dev/shm/keepstep-test/node/page"}
    with subprocess.Popen([sys.executable, "-c", code], env=variables, stdout=subprocess.PIPE) as child:
        assert child.communicate()[0].startswith(b"/keepstep-test-node+%d-" % child.pid)


@contextlib.contextmanager
def memory_manager(segments: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process with the name of PyTorch's manager, which ends when its input is closed."""
    program = segments / "torch_shm_manager"
    program.symlink_to("/bin/sh")
    variables = {"KEEPSTEP_PAGE": f"{segments}/page"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([program, "-c", "echo; read line; exit 0"], env=variables, **pipes) as manager:
        manager.stdout.readline()
        yield manager


def test_manager_of_shared_memory_may_finish_after_its_client_is_killed(tmp_path: Path) -> None:
    variables = {"KEEPSTEP_PAGE": f"{tmp_path}/page"}
    with (
        memory_manager(tmp_path) as manager,
        subprocess.Popen(["/bin/sleep", "60"], env=variables, stdout=manager.stdin) as client,
    ):
        manager.stdin.close()
        assert cleanup.kill_users_of(tmp_path)
        assert (client.wait(), manager.wait()) == (-signal.SIGKILL, 0)


def test_manager_of_shared_memory_is_killed_after_its_time(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(cleanup, "MANAGER_WAIT_S", 0.1)
    with memory_manager(tmp_path) as manager:
        assert cleanup.kill_users_of(tmp_path)
        assert manager.wait() == -signal.SIGKILL


def test_manager_of_shared_memory_is_no_orphan(tmp_path: Path) -> None:
    with memory_manager(tmp_path):
        assert cleanup.kill_orphans(tmp_path, {}) == 0


def test_directories_are_removed_only_after_their_owner_exits(tmp_dirs: Path) -> None:
    segments, socket = cleanup.make_segment_dir("job-1", "node0"), cleanup.make_socket_dir()
    assert segments.stat().st_mode & 0o777 == socket.stat().st_mode & 0o777 == 0o700
    assert cleanup.remove_stale() == []
    rewrite_owner(segments, pid=dead_pid())
    rewrite_owner(socket, pid=dead_pid())
    assert cleanup.remove_stale() == [segments, socket]
    assert list(tmp_dirs.iterdir()) == []


def test_directory_owned_from_another_pid_namespace_is_kept(tmp_dirs: Path) -> None:
    segments = cleanup.make_segment_dir("job-1", "node0")
    rewrite_owner(segments, pid=dead_pid(), namespace="pid:[1]")
    assert cleanup.remove_stale() == []


def test_directory_of_another_machine_with_the_same_namespace_number_is_kept(
    tmp_dirs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rewrite_owner(cleanup.make_socket_dir(), pid=dead_pid())
    monkeypatch.setattr(cleanup, "pid_scope", lambda: f"boot/{Path('/proc/self/ns/pid').stat().st_ino}")
    assert cleanup.remove_stale() == []


def test_stale_directory_of_an_earlier_release_is_removed(tmp_dirs: Path) -> None:
    folder = cleanup.make_socket_dir()
    rewrite_owner(folder, pid=dead_pid(), namespace=str(Path("/proc/self/ns/pid").readlink()))
    assert cleanup.remove_stale() == [folder]


def test_directory_with_an_empty_owner_file_is_kept(tmp_dirs: Path) -> None:
    segments = cleanup.make_segment_dir("job-1", "node0")
    (segments / "owner").write_text("")
    assert cleanup.remove_stale() == []


def test_reused_pid_is_not_mistaken_for_the_owner(tmp_dirs: Path) -> None:
    segments = cleanup.make_segment_dir("job-1", "node0")
    pid, started, namespace = (segments / "owner").read_text().split()
    (segments / "owner").write_text(
        f"{pid} {int(started) - 500} {namespace}"
    )  # same PID, different start time
    assert cleanup.remove_stale() == [segments]


@pytest.mark.parametrize("job", ["", "a/b", "../x", ".hidden", "x" * 65])
def test_invalid_job_name_is_rejected(tmp_dirs: Path, job: str) -> None:
    with pytest.raises(ValueError, match="job name"):
        cleanup.make_segment_dir(job, "node0")


def test_two_nodes_on_one_machine_keep_separate_directories(tmp_dirs: Path) -> None:
    first, second = (cleanup.make_segment_dir("job-1", name) for name in ("a", "b"))
    with pytest.raises(ValueError, match="already has an agent for a on this machine"):
        cleanup.make_segment_dir("job-1", "a")
    cleanup.remove(first)
    assert second.exists()
    cleanup.remove(second)
    assert list(tmp_dirs.iterdir()) == []


def test_directory_that_is_adopted_during_the_scan_stays(tmp_dirs: Path, monkeypatch) -> None:
    segments = cleanup.make_segment_dir("job-1", "node0")
    rewrite_owner(segments, pid=dead_pid())
    monkeypatch.setattr(cleanup, "users_of", lambda folder: cleanup.own(folder) or [])
    assert cleanup.remove_stale() == [] and segments.exists()


@pytest.mark.slow
def test_process_is_recognized_while_it_loads_programs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = tmp_path / "again.sh"
    script.write_text('exec /bin/sh "$0"')
    variables = {"KEEPSTEP_PAGE": f"{tmp_path}/page", "KEEPSTEP_WORKER": "7"}
    with subprocess.Popen(["/bin/sh", script], env=variables, start_new_session=True) as child:
        monkeypatch.setattr(procfs, "pids", lambda: [child.pid])
        monkeypatch.setattr(procfs, "EXEC_WAIT_S", 60.0)
        try:
            for _ in range(1000):
                assert cleanup.users_of(tmp_path) == [child.pid]
                assert cleanup.kill_orphans(tmp_path, {7: os.getpid()}) == 0
        finally:
            child.kill()


def test_search_gives_up_on_a_program_that_never_loads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(procfs, "EXEC_WAIT_S", 0.01)
    monkeypatch.setattr(procfs, "environment", lambda pid: {})
    monkeypatch.setattr(procfs, "was_loading_program", lambda pid: True)
    assert dict(procfs.environments())[os.getpid()] == {}
