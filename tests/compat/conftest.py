"""The fixture that runs a test once for each recorded release."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compat.interface import unpack
from tests.compat.released import RELEASES


@pytest.fixture(params=RELEASES)
def in_a_copy(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Change into a copy of a release's folder."""
    monkeypatch.chdir(unpack(request.param, tmp_path / "job"))
