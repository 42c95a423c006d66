"""Readers for users' files and typed values, shared by all commands.

Start with `files.py`, which reads text within a size limit. `documents.py` parses JSON and TOML, `tables.py`
tables, and `quantities.py` values such as sizes and durations.

Tests: `tests/unit/inputs/`.
"""
