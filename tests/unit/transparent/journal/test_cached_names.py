"""A replacement renews its node's cache of a shared directory before it judges what the lost rank has done."""

import os
from unittest.mock import Mock

import pytest

from keepstep.transparent.journal.operations import Effect, FileOperation, SegmentJournal
from keepstep.transparent.journal.replay import FileReplay
from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.undo import storage


@pytest.mark.parametrize("is_on_server", [False, True])
def test_interrupted_operation_is_judged_by_the_servers_files(tmp_path, monkeypatch, is_on_server):
    folder = str(tmp_path / "step-5")

    def refresh(names):
        if is_on_server and folder in names:
            os.mkdir(folder)

    monkeypatch.setattr(storage, "refresh", refresh)
    operation = FileOperation(Effect.MKDIR, folder, before={folder: None})
    FileReplay(SegmentJournal([operation], host_identity()), Mock(), Mock())
    assert operation.error == (0 if is_on_server else None)


def test_refresh_opens_each_shared_directory_before_its_files_despite_errors(tmp_path, monkeypatch):
    shared = tmp_path / "shared"
    shared.mkdir()
    (shared / "file").touch()
    (tmp_path / "local").touch()
    os.mkfifo(shared / "pipe")  # opening it would wake its writer
    monkeypatch.setattr(storage.MountTable, "is_shared", lambda self, path: path.startswith(str(shared)))
    monkeypatch.setattr(storage, "posix", Mock(open=Mock(side_effect=PermissionError)))
    storage.refresh(map(str, [shared / "file", shared / "pipe", shared / "missing", tmp_path / "local"]))
    assert [call.args[0] for call in storage.posix.open.call_args_list] == [str(shared), str(shared / "file")]
