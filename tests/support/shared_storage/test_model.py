"""Each switch has its effect. Otherwise the tests that use it would pass without meeting the property."""

import errno
import fcntl
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import users


def test_cached_names_and_sizes_are_renewed_by_opening(file_server):
    client = file_server.mount("node", cache_s=600).path
    for name in ("grown", "replaced", "removed"):
        (file_server.root / name).write_text("old")
        assert (client / name).stat().st_size == 3
    assert not (client / "new").exists()
    for name in ("grown", "draft", "new"):
        (file_server.root / name).write_text("longer")
    (file_server.root / "draft").replace(file_server.root / "replaced")
    (file_server.root / "removed").unlink()

    assert not (client / "new").exists() and (client / "removed").exists()
    for name in ("grown", "replaced"):
        assert (client / name).stat().st_size == 3
        assert (client / name).read_text() == "longer"
    os.listdir(client)
    assert (client / "new").exists() and not (client / "removed").exists()


@pytest.mark.parametrize(("flushes_at_close", "kept"), [(True, "ab"), (False, "a")])
def test_loss_of_power_drops_cached_writes(file_server, flushes_at_close, kept):
    client = file_server.mount("node", write_back=True, flushes_at_close=flushes_at_close)
    descriptor = os.open(client.path / "rows", os.O_WRONLY | os.O_CREAT)
    os.write(descriptor, b"a")
    os.fsync(descriptor)
    os.write(descriptor, b"b")
    os.close(os.dup(descriptor))
    os.write(descriptor, b"c")
    client.lose_power()
    with pytest.raises(OSError, match="Input/output"):
        os.close(descriptor)
    assert (file_server.root / "rows").read_text() == kept


def test_both_clients_of_a_bucket_can_create_one_name(file_server):
    clients = [file_server.mount(name, private_until_close=True) for name in "ab"]
    first, second = [(client.path / "part").open("x") for client in clients]
    first.write("first")
    first.close()
    with pytest.raises(OSError, match="Stale"):
        second.close()
    assert (file_server.root / "part").read_text() == "first"


def test_bucket_lacks_links_renames_and_true_attributes(file_server):
    switches = {"stable_inodes": False, "whole_seconds": True, "fixed_mode": 0o644}
    path = file_server.mount("node", hard_links=False, renames=False, **switches).path / "file"
    path.touch(0o600)
    for call in (os.link, os.rename):
        with pytest.raises(OSError, match=r"not (implemented|permitted)"):
            call(path, path.with_name("other"))
    status = path.stat()
    assert status.st_ino != (file_server.root / "file").stat().st_ino
    assert (status.st_mtime_ns % 10**9, status.st_mode & 0o777) == (0, 0o644)


@pytest.mark.parametrize(
    ("locks", "expected"), [(True, errno.EAGAIN), ("local", None), (False, errno.ENOSYS)]
)
def test_second_clients_lock(file_server, locks, expected):
    first = file_server.mount("a").path / "lock"
    second = file_server.mount("b", locks=locks).path / "lock"
    found = None
    with first.open("w") as held, second.open("w") as wanted:
        fcntl.flock(held, fcntl.LOCK_EX)
        try:
            fcntl.flock(wanted, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            found = error.errno
    assert found == expected
    with first.open("w") as freed:
        fcntl.flock(freed, fcntl.LOCK_EX)


def test_open_file_keeps_its_directory_from_being_removed(file_server):
    folder = file_server.mount("node", silly_rename=True).path / "folder"
    folder.mkdir()
    with (folder / "file").open("w"), pytest.raises(OSError, match="not empty"):
        shutil.rmtree(folder)
    shutil.rmtree(folder)


def test_file_removed_by_another_client_is_stale(file_server):
    (file_server.root / "file").write_text("data")
    with (file_server.mount("node", stale_handles=True).path / "file").open() as file:
        (file_server.root / "file").unlink()
        with pytest.raises(OSError, match="Stale"):
            file.read()


def test_hang_and_errors_last_until_resume(file_server):
    client = file_server.mount("node", latency_s=0.001)
    client.fail(["mkdir"], errno.EDQUOT)
    with pytest.raises(OSError, match="quota"):
        (client.path / "folder").mkdir()
    client.hang()
    with ThreadPoolExecutor() as pool:
        call = pool.submit((client.path / "folder").mkdir)
        with pytest.raises(TimeoutError):
            call.result(0.1)
        client.resume()
        call.result(60)
    assert client.requests()["mkdir"] == 2


def test_command_sees_its_client_at_the_common_path(file_server, tmp_path):
    prefix = file_server.mount("node").command_prefix(tmp_path / "shared")
    subprocess.run([*prefix, "touch", "file"], cwd=tmp_path / "shared", check=True)
    assert os.listdir(file_server.root) == ["file"]


def test_ordinary_user_has_only_its_own_permissions(file_server, tmp_path):
    users.give_to_user(tmp_path)
    (file_server.root / "roots").touch()
    with users.running_as(users.UID):
        client = file_server.mount("node").path
        (client / "own").write_text("data")
        with pytest.raises(PermissionError):
            (client / "roots").write_text("data")
    assert (file_server.root / "own").stat().st_uid == users.UID
