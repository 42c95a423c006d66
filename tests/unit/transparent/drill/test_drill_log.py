"""A drill runs without its log if that cannot be opened."""

from __future__ import annotations

import os

from keepstep.transparent.drill import launcher
from tests.support.waiting import wait_until


def target_of(path):
    with launcher._opened_log(str(path)) as descriptor:
        return os.readlink(f"/proc/self/fd/{descriptor}")


def test_log_is_used_again_after_its_storage_has_hung(tmp_path, monkeypatch):
    os.mkfifo(tmp_path / "hung")  # opening it blocks until there is a reader
    with monkeypatch.context() as patch:
        patch.setattr(launcher, "LOG_WAIT_S", 0.01)
        assert target_of(tmp_path / "hung") == os.devnull
    (tmp_path / "hung").read_bytes()
    wait_until(lambda: target_of(tmp_path / "log") == str(tmp_path / "log"), 20)


def test_error_does_not_prevent_the_drill(tmp_path):
    assert target_of(tmp_path / "missing/log") == os.devnull
