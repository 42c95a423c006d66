"""Transparent mode: the script's optimizers, and how each of them behaves at a commit point.

Start with `optimizers.py`.

Tests: `tests/unit/transparent/tensors/optim/` and `tests/stacks/test_optimizers.py`.
"""
