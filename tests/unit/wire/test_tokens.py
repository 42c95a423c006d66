"""Every comparison of a secret takes the same time, however much of it was guessed."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import keepstep
from keepstep.wire.auth import read_token, same_token


def test_a_token_is_itself_alone() -> None:
    assert same_token("über", "über")
    assert not same_token("ube", "uber") and not same_token(read_token("uber"), "uber")


@pytest.mark.parametrize(
    ("file", "function"),
    [
        ("wire/auth.py", "same_token"),
        ("wire/auth.py", "message_of"),
        ("wire/auth.py", "hello_of"),
        ("agent/workers/server.py", "_refusal"),
        ("agent/peers/bandwidth.py", "_serve_one"),
        ("agent/workers/state_file.py", "recall"),
        ("transfer/protocol.py", "is_greeting"),
    ],
)
def test_whoever_judges_a_secret_compares_it_in_constant_time(file: str, function: str) -> None:
    tree = ast.parse((Path(keepstep.__file__).parent / file).read_text())
    (found,) = [
        n
        for n in ast.walk(tree)
        if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef) and n.name == function
    ]
    assert "hmac.compare_digest(" in ast.unparse(found)


def test_no_secret_is_compared_by_its_letters() -> None:
    """`==` stops at the first difference: only `hmac.compare_digest` does not."""
    package = Path(keepstep.__file__).parent
    for path in set(package.rglob("*.py")) - set((package / "sim").iterdir()):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Compare) and isinstance(node.ops[0], (ast.Eq, ast.NotEq)):
                names = {
                    getattr(side, "attr", getattr(side, "id", "")) for side in (node.left, *node.comparators)
                }
                assert not names & {"token", "secret"}, (
                    f"{path}:{node.lineno} compares a secret letter by letter"
                )
