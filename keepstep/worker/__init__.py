"""The runtime that both modes share inside the training process.

It needs only torch and the standard library.

Start with `session/session.py`. pyproject.toml lists the order in which the subpackages may import each
other.

Tests: `tests/unit/worker/`, `tests/integration/recovery/` and `tests/cuda/`.
"""
