"""Finds the possible mutations in the source lines that have changed since a commit."""

from __future__ import annotations

import ast
import re
import subprocess
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

PACKAGE = "keepstep"
_HUNK = re.compile(r"@@ -\S+ \+(?P<start>\d+)(?:,(?P<count>\d+))? @@")


class MutationError(Exception):
    """The input is wrong, or the tests cannot be run."""


@dataclass(frozen=True)
class Mutant:
    """Drops `node`, which is a guard, an operand of `and` or `or`, a call or an assignment."""

    path: str
    function: str
    kind: str
    node: ast.expr | ast.stmt
    replaced: ast.expr | ast.stmt  # for an operand, the whole operation
    replacement: str

    @property
    def name(self) -> str:
        """The position and the kind. An operand such as `a and b` shares them with its own first operand."""
        return f"{self.path}:{self.node.lineno}:{self.node.col_offset}:{self.kind}"

    def describe(self) -> str:
        return f"{self.function}() without `{textwrap.shorten(ast.unparse(self.node), 140)}`"

    def apply(self, source: bytes) -> bytes:
        """Return the mutated source, in which all other code keeps its line numbers."""
        node = self.replaced
        lines = source.splitlines(keepends=True)
        before = [*lines[: node.lineno - 1], lines[node.lineno - 1][: node.col_offset]]
        after = [lines[node.end_lineno - 1][node.end_col_offset :], *lines[node.end_lineno :]]
        padding = "\n" * (node.end_lineno - node.lineno)
        return b"".join([*before, f"({self.replacement}{padding})".encode(), *after])


def git(root: Path, *arguments: str) -> str:
    result = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
    if result.returncode:
        raise MutationError(f"git {arguments[0]} failed: {result.stderr.strip()}")
    return result.stdout


def changed_mutants(root: Path, since: str) -> list[Mutant]:
    """Return the mutants in the lines that differ from commit `since`, whether or not they are committed."""
    try:
        commit = git(root, "rev-parse", "--verify", "--end-of-options", f"{since}^{{commit}}").strip()
    except MutationError:
        raise MutationError(
            f"{since!r} is not a commit of this checkout: choose one from `git log`"
        ) from None
    sources = f"{PACKAGE}/*.py"
    options = ("--find-renames", "-l0", "--unified=0", "--no-prefix", "--no-color", "--no-ext-diff")
    changed: dict[str, set[int]] = {}
    path = ""
    for line in git(root, "diff", *options, "--diff-filter=d", commit, "--", sources).splitlines():
        if line.startswith(f"+++ {PACKAGE}/"):
            path = line.removeprefix("+++ ")
        elif hunk := _HUNK.match(line):
            start = int(hunk["start"])
            changed.setdefault(path, set()).update(range(start, start + int(hunk["count"] or 1)))
    untracked = git(root, "ls-files", "--others", "--exclude-standard", sources).splitlines()
    return [
        mutant
        for path in sorted({*changed, *untracked})
        for mutant in mutants_of(root, path, changed.get(path))
    ]


def named_mutants(root: Path, name: str) -> list[Mutant]:
    """Return the mutant that a report names, or all those of `FILE` or `FILE:LINE`."""
    path = name.partition(":")[0]
    if not re.fullmatch(rf"{PACKAGE}(/\w+)+\.py", path) or not (root / path).is_file():
        raise MutationError(f"{path!r} is not a source file: give a path such as {PACKAGE}/clock.py")
    found = [mutant for mutant in mutants_of(root, path) if f"{mutant.name}:".startswith(f"{name}:")]
    if not found:
        raise MutationError(f"there is no mutant at {name}: `--list {path}` shows those of the file")
    return found


def mutants_of(root: Path, path: str, lines: set[int] | None = None) -> list[Mutant]:
    """Return the mutants that begin in `lines`, or anywhere in the file."""
    try:
        tree = ast.parse((root / path).read_bytes())
    except SyntaxError as error:
        raise MutationError(f"{path}:{error.lineno}: {error.msg}") from None
    return [
        mutant for mutant in _walk(tree, path, function=None) if lines is None or mutant.node.lineno in lines
    ]


def _walk(node: ast.AST, path: str, function: str | None) -> Iterator[Mutant]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = node.name
    if function is not None:
        yield from _mutants_at(node, path, function)
    # Before Python 3.12, the positions inside an f-string are unreliable, and its quotes cannot be reused.
    if not isinstance(node, ast.JoinedStr):
        for child in ast.iter_child_nodes(node):
            yield from _walk(child, path, function)


def _mutants_at(node: ast.AST, path: str, function: str) -> Iterator[Mutant]:
    """Yield the mutants of one node, except those that would only leave a name undefined."""
    match node:
        case ast.If(test=test):
            never = f"({ast.unparse(test)}) and False" if _binds_name(test) else "False"
            yield Mutant(path, function, "guard", test, replaced=test, replacement=never)
        case ast.BoolOp(op=operator, values=operands):
            for dropped in operands:
                if not _binds_name(dropped):
                    rest = ast.BoolOp(operator, [operand for operand in operands if operand is not dropped])
                    yield Mutant(
                        path, function, "operand", dropped, replaced=node, replacement=ast.unparse(rest)
                    )
        case ast.Expr(value=ast.Call() | ast.Await()):
            yield Mutant(path, function, "call", node, replaced=node, replacement="None")
        case ast.AugAssign():
            yield Mutant(path, function, "assignment", node, replaced=node, replacement="None")
        case ast.Assign(targets=targets) if function != "__init__" and all(map(_is_attribute, targets)):
            yield Mutant(path, function, "assignment", node, replaced=node, replacement="None")


def _binds_name(expression: ast.expr) -> bool:
    return any(isinstance(node, ast.NamedExpr) for node in ast.walk(expression))


def _is_attribute(target: ast.expr) -> bool:
    if isinstance(target, ast.Tuple):
        return all(map(_is_attribute, target.elts))
    return isinstance(target, ast.Attribute)
