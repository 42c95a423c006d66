"""A script on NCCL continues from its own checkpoint if that is newer than the snapshot."""

import pytest

from tests.transparent.test_own_checkpoints import OWN, Chain

pytestmark = [pytest.mark.timeout(400), pytest.mark.usefixtures("baselines")]


def test_script_that_has_left_continues_from_its_own_checkpoint(tmp_path):
    chain = Chain(tmp_path, "file", "adam", "cuda", environment={"LIMIT": "16"})
    chain.run()
    assert OWN in chain.finish().console
