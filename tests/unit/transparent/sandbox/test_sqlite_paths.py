"""Which of SQLite's database names the sandbox treats as files."""

from unittest.mock import Mock

import pytest

from keepstep.transparent.sandbox import native

REAL = Mock(private=False, path="/job/runs.db")
PRIVATE = Mock(private=True, location="/shadow/my runs.db")


@pytest.mark.parametrize("database", [":memory:", "", "file::memory:?cache=shared", None])
def test_database_without_a_file_is_passed_on(database):
    view = Mock()
    connect = Mock()
    assert native._connect_sqlite(view, connect, database, uri=True) is connect.return_value
    connect.assert_called_once_with(database, uri=True)
    view.find.assert_not_called()


@pytest.mark.parametrize(("entry", "opened"), [(REAL, "runs.db"), (PRIVATE, "/shadow/my%20runs.db")])
def test_reader_gets_the_warm_ups_version_without_another_copy(entry, opened):
    view = Mock(find=lambda path: entry)
    connect = Mock()
    native._connect_sqlite(view, connect, "file:runs.db?mode=ro", uri=True)
    connect.assert_called_once_with(f"file:{opened}?mode=ro", uri=True)
    view.shadow.copy.assert_not_called()


def test_first_writer_tolerates_a_missing_write_ahead_log():
    view = Mock(find=Mock(side_effect=[REAL, PRIVATE, FileNotFoundError]))
    connect = Mock()
    assert native._connect_sqlite(view, connect, "runs.db") is connect.return_value
    view.find.assert_called_with("/job/runs.db-wal")
