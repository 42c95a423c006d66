"""The history of a setup whose script has passed paths that Python rejects."""

import os

import pytest

from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.recorder import HistoryBuilder


@pytest.mark.parametrize("name", ["a\0b", b"a\0b", "a\ud800b"], ids=["null", "null in bytes", "surrogate"])
def test_rejected_path_does_not_break_the_first_commit(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(History, "publish", lambda history: None)
    builder = HistoryBuilder()
    try:
        os.mkdir("logs")
        with pytest.raises(ValueError, match=r"null|surrogate"):
            os.mkdir(name)
        history = builder.finish()
    finally:
        builder.stop()
    assert history.directories == (str(tmp_path / "logs"),)
