"""Find out what can be known about a script's mode without running it.

If it calls `keepstep.init()`, spares start together with the ranks. Otherwise they start when a rank has chosen
the mode, which may happen in an imported module.
"""

from __future__ import annotations

import ast
import re
import shutil
import warnings
from collections.abc import Iterable
from pathlib import Path

from keepstep.config.script_check import LAUNCHERS, first_line
from keepstep.core.launch import Launch
from keepstep.system.paths import is_file

MAX_SCRIPT_BYTES = 4 << 20
_READS_RANK = re.compile(rb"""RANK["'](?!\]\s*=[^=])""")
_PYTHON = re.compile(r"python[\d.]*")


def is_python_program(program: str) -> bool:
    """Return whether an executable is a Python interpreter, or a script whose first line names one."""
    if _PYTHON.fullmatch(Path(program).name):
        return True
    line = first_line(shutil.which(program) or program)
    return line.startswith(b"#!") and b"python" in line


def launcher_warnings(script: str, launch: Launch = "script") -> list[str]:
    """Return a warning if a script that is about to run as a rank seems to start ranks of its own."""
    if launch == "program" and (name := Path(script).name) in LAUNCHERS:
        return [
            f"with --no-python, the processes that {name} starts are unprotected. To protect them, use: keepstep run {name} ..."
        ]
    if launch != "script":
        return []
    try:
        with open(script, "rb") as file:
            source = file.read(MAX_SCRIPT_BYTES)
    except OSError:
        return []
    spawns = b".spawn(" in source and b"nprocs" in source and not _READS_RANK.search(source)
    if not spawns and Path(script).name not in LAUNCHERS:
        return []
    return [
        f"ranks that {script} starts itself are unprotected. To protect them, use: keepstep run python {script}"
    ]


def calls_init(script: Path) -> bool:
    """Return whether the script calls `keepstep.init()`.

    Returns False if it cannot be read or parsed, or if it may call `init_process_group` instead.
    """
    try:
        if not is_file(script) or script.stat().st_size > MAX_SCRIPT_BYTES:
            return False
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(script.read_bytes())))
    except (OSError, SyntaxError, ValueError, RecursionError, MemoryError):
        return False
    used = {ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute) and node.attr == "init"}
    used |= {node.id for node in nodes if isinstance(node, ast.Name)}
    return bool(used & _names_of_init(nodes)) and not any(map(_is_init_process_group, nodes))


def _names_of_init(nodes: Iterable[ast.AST]) -> set[str]:
    """The expressions that refer to `keepstep.init`, given the script's imports."""
    names = {"keepstep.init"}
    for node in nodes:
        if isinstance(node, ast.Import):
            names |= {f"{one.asname}.init" for one in node.names if one.name == "keepstep" and one.asname}
        elif isinstance(node, ast.ImportFrom) and node.module == "keepstep":
            names |= {one.asname or one.name for one in node.names if one.name == "init"}
    return names


def _is_init_process_group(node: ast.AST) -> bool:
    name = node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else None
    return name == "init_process_group"
