"""A job in a temporary folder."""

import pytest

from tests.unit.transparent.undo.logged_job import LoggedJob


@pytest.fixture
def job(tmp_path):
    return LoggedJob(tmp_path).create()
