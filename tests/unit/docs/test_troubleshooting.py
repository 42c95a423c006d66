"""Every message on the troubleshooting page exists in the source."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/troubleshooting.md").read_text(encoding="utf-8")
MESSAGES = [heading.strip("`") for heading in re.findall(r"(?m)^## (.+)$", PAGE)]


def strings_in(node: ast.AST) -> Iterator[str]:
    """Yield all strings except docstrings, with "..." in place of each formatted value."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else "..." for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield re.sub(r"\{[^{}]*\}|%s", "...", node.value)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from strings_in(child)


@functools.cache
def sources() -> list[str]:
    return [path.read_text(encoding="utf-8") for path in sorted(ROOT.glob("keepstep/**/*.py"))]


def contains_message(source: str, message: str) -> bool:
    # Parsing every module takes seconds, so first search its text, with the lines of long strings joined.
    if not all(word in source for word in message.replace("...", " ").split()):
        return False
    joined = re.sub(r'"\n\s*f?"', "", source)
    if not all(part in joined for part in message.split("...")):
        return False
    return any(message in text for text in strings_in(ast.parse(source)))


@pytest.mark.parametrize("message", MESSAGES)
def test_message_exists(message: str) -> None:
    assert any(contains_message(source, message) for source in sources())


def test_comments_and_docstrings_are_not_messages() -> None:
    assert contains_message('log(f"rank {rank} is "\n "lost")', "rank ... is lost")
    assert not contains_message('"""is lost"""\n# is lost', "is lost")


def test_messages_are_in_alphabetical_order() -> None:
    assert MESSAGES
    assert sorted(MESSAGES, key=str.lower) == MESSAGES
