"""Transparent mode: the script's optimizers, and how each of them behaves at a commit point.

Start with `optimizers.py`. The tests are in `tests/unit/transparent/tensors/optim/`.
"""
