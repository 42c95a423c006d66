"""A replacement gets its replica's tensors as they were right after the update, whatever the script did since."""

from __future__ import annotations

import pytest

from tests.support import tensor_scripts as scripts
from tests.support.tensor_ranks import LARGE, SMALL, assert_recovers


@pytest.mark.parametrize("width", [SMALL, LARGE], ids=["small", "large"])
@pytest.mark.parametrize("script", scripts.EXACT, ids=lambda script: script.__name__)
def test_replacement_continues_exactly(script, width):
    assert_recovers(script, width)
