"""Transparent mode: a survivor keeps the tensors of its last update, and serves them to replacements.

Start with `served_state.py`, and then `source.py`.

Tests: `tests/unit/transparent/tensors/serving/`.
"""
