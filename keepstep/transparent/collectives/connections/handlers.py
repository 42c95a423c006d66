"""`may_catch_error`: whether the script could train on after an error of the call in which it waits."""

from __future__ import annotations

import ast
import linecache
from types import FrameType

from keepstep.system.code_origin import CodeOrigin, origin_of


def may_catch_error(frame: FrameType | None) -> bool:
    """Return whether the script's frames have an `except` clause around this call, within the innermost loop.

    A handler outside a loop has usually left the training loop. Code without its source counts as having none.
    """
    while frame is not None:
        if origin_of(frame.f_code.co_filename) is CodeOrigin.SCRIPT:
            for statement in _enclosing_statements(frame):
                if isinstance(statement, ast.For | ast.While):
                    return False
                if isinstance(statement, ast.Try) and statement.handlers and _is_in(statement.body, frame):
                    return True
        frame = frame.f_back
    return False


def _enclosing_statements(frame: FrameType) -> list[ast.stmt]:
    """Return the statements of the frame's own code that contain its line, the innermost first."""
    try:
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
    except (SyntaxError, ValueError, RecursionError):  # the file has changed
        return []
    found: list[ast.stmt] = []
    for node in ast.walk(tree):  # breadth first
        if isinstance(node, ast.stmt) and _is_in([node], frame):
            found = [] if isinstance(node, ast.FunctionDef) else [node, *found]
    return found


def _is_in(statements: list[ast.stmt], frame: FrameType) -> bool:
    return statements[0].lineno <= (frame.f_lineno or 0) <= (statements[-1].end_lineno or 0)
