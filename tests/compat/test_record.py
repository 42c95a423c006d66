"""The checks of `make record-release`."""

from __future__ import annotations

import tarfile
from pathlib import Path

import pytest

from tests.compat.record import pack


def test_archive_omits_tokens(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("s3cret")
    (tmp_path / "log").touch()
    pack(tmp_path / "runs.tar.gz", ["token", "log"], ["s3cret"])
    with tarfile.open(tmp_path / "runs.tar.gz") as archive:
        assert archive.getnames() == ["log"]


def test_private_text_in_another_file_stops_the_recording(tmp_path: Path) -> None:
    (tmp_path / "log").write_text("started in /home/ada")
    with pytest.raises(SystemExit, match="nothing was recorded"):
        pack(tmp_path / "runs.tar.gz", ["log"], ["/home/ada"])
