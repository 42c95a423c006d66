"""Closing a ledger whose database cannot be updated."""

import errno
from unittest.mock import Mock

from keepstep.ledger import files
from keepstep.ledger.store import Ledger, LedgerReader


def test_failed_merge_keeps_the_tail_without_being_repeated(tmp_path, monkeypatch):
    path = tmp_path / "ledger.sqlite"
    merge = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    with Ledger(path) as ledger:
        monkeypatch.setattr(files, "extend_database", merge)
        ledger.append("note", {})
        ledger.close()
        assert merge.called
        merge.reset_mock()
    merge.assert_not_called()  # the second close no longer holds the lock
    assert [entry.kind for entry in LedgerReader(path).entries()] == ["note"]
