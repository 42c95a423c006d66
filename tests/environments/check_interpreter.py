"""Both modes recover under this interpreter. `make test-pythons` runs this file under each of its builds."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.environments.recovery import COMMANDS, assert_recovers


@pytest.mark.timeout(900)
@pytest.mark.parametrize("mode", COMMANDS)
def test_job_recovers(mode: str, tmp_path: Path) -> None:
    assert_recovers(mode, tmp_path)
