"""Only an `except` clause within the innermost loop lets a script train on after a timeout."""

import sys

import pytest

from keepstep.transparent.collectives.connections.handlers import may_catch_error

PRELUDE = "def helper():\n    wait()\n"


@pytest.mark.parametrize(
    ("source", "is_caught"),
    [
        ("for _ in [0]:\n  try: wait()\n  except RuntimeError: pass", True),
        ("for _ in [0]:\n  try: helper()\n  except RuntimeError: pass", True),
        ("for _ in [0]:\n  try: wait()\n  finally: pass", False),
        ("for _ in [0]:\n  try: 1 / 0\n  except ZeroDivisionError: wait()", False),
        ("try:\n  for _ in [0]:\n    helper()\nexcept Exception: pass", False),
        ("try:\n  def later():\n    wait()\nexcept Exception: pass\nfor _ in [0]:\n  later()", False),
    ],
)
def test_handler_counts_only_within_the_loop(tmp_path, source, is_caught):
    path = tmp_path / "train.py"
    path.write_text(PRELUDE + source)
    found = []
    exec(
        compile(path.read_text(), path, "exec"),
        {"wait": lambda: found.append(may_catch_error(sys._getframe(1)))},
    )
    assert found == [is_caught]


def test_file_that_no_longer_parses_has_no_handler(tmp_path):
    path = tmp_path / "train.py"
    path.write_text("(")
    found = []
    source = "try: wait()\nexcept RuntimeError: pass"
    exec(compile(source, path, "exec"), {"wait": lambda: found.append(may_catch_error(sys._getframe(1)))})
    assert found == [False]
