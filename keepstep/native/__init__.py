"""Builds and loads Keepstep's two libraries of C code. Both are optional.

Start with `libraries.py`, which defines and loads them. `build.py` compiles them, for setup.py and as a command.
setup.py runs in an empty environment, so this package imports only the standard library.

Tests: `tests/unit/native/` and `tests/wheel/`.
"""
