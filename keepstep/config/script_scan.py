"""Check, without running it, whether a script calls `keepstep.init()`.

If it does, spares start together with the ranks. Otherwise they start when a rank has made the call, which may be
in an imported module.
"""

from __future__ import annotations

import ast
import warnings
from pathlib import Path

MAX_SCRIPT_BYTES = 4 << 20


def calls_init(script: Path) -> bool:
    """Return whether the script calls `keepstep.init()`; False if it cannot be read or parsed."""
    try:
        if not script.is_file() or script.stat().st_size > MAX_SCRIPT_BYTES:
            return False
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(script.read_bytes())))
    except (OSError, SyntaxError, ValueError, RecursionError, MemoryError):
        return False
    return any(
        isinstance(node, ast.Attribute) and node.attr == "init" and ast.unparse(node.value) == "keepstep"
        for node in nodes
    )
