"""PyTorch's own tests of NCCL pass inside a job if they pass under torchrun."""

import pytest

from tests.suites.catalog import SUITES
from tests.suites.command import MARKS, assert_as_under_torchrun

pytestmark = [*MARKS, pytest.mark.several_gpus]  # PyTorch's tests choose their GPU by the rank


class TestNccl:
    @pytest.mark.parametrize("place", SUITES["nccl"].places, ids=str)
    def test_passes_as_under_torchrun(self, place, session_dir):
        assert_as_under_torchrun("nccl", session_dir, place)
