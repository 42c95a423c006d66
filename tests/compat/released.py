"""The names of the recorded releases, and the comparison with a release's interface."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.compat.record import releases

RELEASES = [folder.name for folder in releases()]


def assert_nothing_removed(section: str, current: Iterable[str]) -> None:
    released = {line for line in Path("interface.txt").read_text().splitlines() if line.startswith(section)}
    assert released
    removed = sorted(released - set(current))
    assert not removed, "\n".join(removed)
