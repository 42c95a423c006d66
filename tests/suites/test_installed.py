"""Other projects' tests pass inside a job if they pass under torchrun."""

import pytest

from tests.suites.catalog import SUITES
from tests.suites.command import MARKS, assert_as_under_torchrun

pytestmark = MARKS


def test_sample_passes_as_under_torchrun(session_dir):
    assert_as_under_torchrun("sample", session_dir)


class TestCPython:
    @pytest.mark.parametrize("place", SUITES["cpython"].places, ids=str)
    def test_passes_as_under_torchrun(self, place, session_dir):
        assert_as_under_torchrun("cpython", session_dir, place)


class TestGloo:
    @pytest.mark.parametrize("place", SUITES["gloo"].places, ids=str)
    def test_passes_as_under_torchrun(self, place, session_dir):
        assert_as_under_torchrun("gloo", session_dir, place)


class TestAccelerate:
    @pytest.mark.parametrize("place", SUITES["accelerate"].places, ids=str)
    def test_passes_as_under_torchrun(self, place, session_dir):
        assert_as_under_torchrun("accelerate", session_dir, place)
