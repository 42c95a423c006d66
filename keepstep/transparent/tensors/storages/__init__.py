"""Transparent mode: the names, memory and stored form of a rank's storages.

Start with `layout.py` for those of the optimizers, and `slots.py` for all others.

Tests: `tests/unit/transparent/tensors/storages/`.
"""
