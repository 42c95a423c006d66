"""Network findings, and the decisions that follow from them.

Tests: `tests/unit/core/network/`.
"""
