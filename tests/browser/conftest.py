"""One Chromium for all tests of this folder; without one they are skipped, and say so."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.browser.chromium import Chromium, program
from tests.support.needs import lacking


@pytest.fixture(scope="session")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chromium]:
    if program() is None:
        lacking(
            "chromium", "no Chromium here (Debian: apt-get install chromium): nothing was opened in a browser"
        )
    with Chromium(tmp_path_factory.mktemp("chromium")) as browser:
        yield browser
