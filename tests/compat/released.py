"""The names of the recorded releases, and the comparison with a release's interface."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.compat.record import INTERFACE_FILE, releases

RELEASES = [folder.name for folder in releases()]
WITH_INTERFACE = [folder.name for folder in releases() if (folder / INTERFACE_FILE).exists()]


def assert_nothing_removed(section: str, current: Iterable[str]) -> None:
    """Run the commands behind `current`, which must succeed. Compare their output if the release has recorded it."""
    found = set(current)
    assert found
    if not Path(INTERFACE_FILE).exists():
        return
    released = {line for line in Path(INTERFACE_FILE).read_text().splitlines() if line.startswith(section)}
    assert released
    removed = sorted(released - found)
    assert not removed, "\n".join(removed)
