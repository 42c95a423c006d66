"""Every test here starts jobs. The harness enforces its own deadlines, and prints the logs if one passes."""

from __future__ import annotations

from pathlib import Path

import pytest

TIMEOUT_S = 900


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.integration)
            item.add_marker(pytest.mark.timeout(TIMEOUT_S))
