"""Saved counterexamples of mutants that take a minute to search, with one move per line.

After changing the model, regenerate one with `python -m tests.model --save-traces NAME`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

_FOLDER = Path(__file__).parent


def load_trace(name: str) -> list[str]:
    """Return the saved trace of a mutant."""
    return _file(name).read_text().splitlines()


def save_trace(name: str, trace: Sequence[str]) -> None:
    """Save the trace of a mutant."""
    _file(name).write_text("".join(f"{label}\n" for label in trace))


def _file(name: str) -> Path:
    return _FOLDER / f"{name.replace(' ', '-')}.txt"
