"""Every promise names a test that exists."""

import re
from pathlib import Path

TESTS = Path(__file__).resolve().parents[2]


def test_every_promise_names_an_existing_test():
    promises = (TESTS.parent / "docs" / "promises.md").read_text().partition("## The fault campaign")[0]
    rows = [row for row in promises.splitlines() if row.startswith("| ") and row != "| Promise | Test |"]
    assert rows
    for row in rows:
        path, name = re.search(r"`(\S+\.py)::(\w+)`", row).groups()
        assert re.search(rf"^(def|class) {name}\(", (TESTS / path).read_text(), re.MULTILINE), row
