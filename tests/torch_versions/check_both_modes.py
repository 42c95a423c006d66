"""DDP and FSDP2 recover on the CPU in both modes. The lanes of other Pythons and PyTorch releases run this file."""

import pytest

from tests.torch_versions.jobs import MODES, assert_recovers


@pytest.mark.timeout(600)
@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
@pytest.mark.parametrize("mode", MODES)
def test_recovery_gives_the_weights_of_torchrun(tmp_path, mode, layout):
    assert_recovers(tmp_path, mode, layout, "gloo")
