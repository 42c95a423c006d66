"""A shared Chromium for the browser tests, which are skipped if it is not installed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.browser.chromium import Chromium, find_chromium
from tests.support.needs import skip_or_fail


@pytest.fixture(scope="session")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chromium]:
    if find_chromium() is None:
        skip_or_fail("chromium", "Chromium is not installed (Debian: apt-get install chromium)")
    with Chromium(tmp_path_factory.mktemp("chromium")) as browser:
        yield browser
